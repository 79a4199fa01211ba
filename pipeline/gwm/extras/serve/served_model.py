"""A trained segmenter as MLflow loads and serves it: encoded images in, masks out, equal to those of `gwm segment`.

This is the model's loader module: MLflow imports it from the copy of the two packages that lies in the model, and calls
`_load_pyfunc`. It needs neither MLflow nor Ray, and nothing of a model is unpickled.
"""

import base64
from collections.abc import Mapping
from typing import Any

import torch

from gwm.common.console import printable
from gwm.common.errors import UnitError, as_gwm_error
from gwm.common.fingerprint import Scalar
from gwm.common.torch_setup import set_up_torch, usable_gpus
from gwm.config import SegmentConfig
from gwm.extras.serve.single_images import (
    Opened,
    check_min_confidence,
    columns_of,
    described_objects,
    single_image_config,
)
from gwm.formats.masks import MaskRow, decode_mask
from gwm.formats.model import Model, open_object_finder
from gwm.inputs.sandbox import sandboxed
from gwm.media.images import downscale_single
from gwm.media.pictures import encode_mask_png
from gwm.tracking.mlflow_models import IMAGE, served_values

Answer = dict[str, Any]


class ServedModel:
    """A segmenter behind MLflow's `predict`."""

    def __init__(self, config: SegmentConfig) -> None:
        model = Model.open(str(config.model), config.input_scales)
        check_min_confidence(config, model)
        device = "cuda" if usable_gpus() else "cpu"
        set_up_torch(torch.get_num_threads(), device)
        self._finder, self._limits = open_object_finder(config, model, device), config.decode

    def predict(self, table: Mapping[str, Any], params: object = None) -> list[Answer]:  # noqa: ARG002  MLflow gives it
        """One answer for each encoded image of the column `image`, in their order (see `answer`).

        GwmError: the network's output is not finite.
        """
        opened = (self._opened(encoded, f"image {number}") for number, encoded in enumerate(table[IMAGE]))
        with as_gwm_error(FloatingPointError):
            rows = columns_of(self._finder, opened, objects=True)
            return [answer(MaskRow(source="", **columns)) for columns in rows]

    def _opened(self, encoded: bytes, name: str) -> Opened:
        try:
            return sandboxed(self._limits, downscale_single, bytes(encoded), self._finder.downscaler, name)
        except UnitError as error:
            return printable(str(error))


def answer(mask: MaskRow, folder: str = "") -> Answer:
    """A row as JSON, with its mask as a PNG in base64; or all none but `error`, from which `folder` is left out."""
    has_mask = mask.mask_rle is not None
    return {
        "height_px": mask.height_px,
        "width_px": mask.width_px,
        "mask_png": _png(mask) if has_mask else None,
        "mask_rle": mask.mask_rle.decode() if mask.mask_rle is not None else None,
        "area_fraction": mask.area_fraction,
        "quality": mask.quality,
        "object_score": mask.object_score,
        "objects": described_objects(mask.objects) if has_mask else None,
        "error": mask.error.replace(f"{folder}/", "") if mask.error and folder else mask.error,
    }


def _png(mask: MaskRow) -> str:
    pixels = decode_mask(mask.mask_rle or b"", mask.height_px or 0, mask.width_px or 0)
    return base64.b64encode(encode_mask_png(pixels)).decode()


def _load_pyfunc(data_path: str, model_config: Mapping[str, Scalar] | None = None) -> ServedModel:
    """The model whose files are in `data_path`; MLflow gives the values that were logged, or given at its start."""
    values = served_values() | dict(model_config or {})
    return ServedModel(single_image_config(values | {"model": data_path}))
