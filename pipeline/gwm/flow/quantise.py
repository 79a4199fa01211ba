"""Brings flow to its stored size and integers on the device that has computed it, and then to the host in one copy."""

from collections.abc import Mapping

import cv2
import numpy as np
import torch
from jaxtyping import Float
from torch import Tensor

from gwm.formats.flow_record import FLOW_SCALE, MAX_FLOW_PX, resizing_method
from gwm.resume.units import QuantisedFlow
from gwm_model.devices.transfer import download, upload_numbers


def quantised(
    flow_by_gap: Mapping[int, Float[Tensor, "N 2 H W"]],
    size_px: tuple[int, int],
    *,
    keeps_floats: bool = False,
) -> dict[int, QuantisedFlow]:
    """Does for whole batches what `resize_flow` and `encode_flow` do. It waits for a GPU once."""
    flows = [*flow_by_gap.values()]
    vectors = flows[0].new_empty((len(flows), len(flows[0]), 2, *size_px), dtype=torch.int16)
    for of_gap, flow in zip(vectors, flows, strict=True):
        of_gap.copy_(_resized(flow, size_px).clamp(-MAX_FLOW_PX, MAX_FLOW_PX).mul_(FLOW_SCALE).round_())
    is_finite = torch.stack([flow.sum((1, 2, 3)) for flow in flows]).isfinite()
    vectors, is_finite, *floats = download([vectors, is_finite, *(flows if keeps_floats else ())])
    return {
        gap: QuantisedFlow(
            vectors[number].numpy(), is_finite[number].numpy(), floats[number].numpy() if floats else None
        )
        for number, gap in enumerate(flow_by_gap)
    }


def _resized(flow: Float[Tensor, "N 2 H W"], size_px: tuple[int, int]) -> Float[Tensor, "N 2 h w"]:
    """Resizes flow with OpenCV's weights, which torch lacks, and scales its vectors to pixels of the new size."""
    source_px = flow.shape[2], flow.shape[3]
    if source_px == size_px:
        return flow
    method = resizing_method(source_px, size_px)
    of_rows, of_columns = (
        upload_numbers(
            cv2.resize(np.eye(old, dtype=np.float32), (old, new), interpolation=method), flow.device
        )
        for old, new in zip(source_px, size_px, strict=True)
    )
    scales = np.divide(size_px, source_px, dtype=np.float32)[::-1].reshape(2, 1, 1)
    return of_rows @ flow @ of_columns.T * upload_numbers(scales, flow.device)
