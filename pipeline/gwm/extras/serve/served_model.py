"""A trained segmenter as MLflow loads and serves it: encoded images in, masks out, equal to those of `gwm segment`.

This is the model's loader module: MLflow imports it from the copy of the two packages that lies in the model, and calls
`_load_pyfunc`. It needs neither MLflow nor Ray, and nothing of a model is unpickled.
"""

import base64
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from gwm.common.console import printable
from gwm.common.errors import UnitError, as_gwm_error
from gwm.common.fingerprint import Scalar
from gwm.common.torch_setup import set_up_torch, usable_gpus
from gwm.config import SegmentConfig
from gwm.extras.serve.single_images import check_min_confidence, described_objects, single_image_config
from gwm.formats.masks import MaskRow, decode_mask, instance_columns, mask_columns
from gwm.formats.model import Model, open_object_finder
from gwm.inputs.sandbox import sandboxed
from gwm.media.images import downscale_single
from gwm.media.pictures import encode_mask_png
from gwm.tracking.mlflow_models import IMAGE, served_values

Answer = dict[str, Any]
AT_ONCE = 8
"""Images of a request whose masks are in memory together, or a batch if that is larger."""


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
        encoded, size = [*table[IMAGE]], max(AT_ONCE, self._finder.batch_size)
        batches = (self._rows(encoded[first : first + size], first) for first in range(0, len(encoded), size))
        return [answer(row) for rows in batches for row in rows]

    def _rows(self, files: Sequence[bytes], first: int) -> list[MaskRow]:
        images, sizes_px, columns = {}, {}, dict[str, dict[str, Any]]()
        names = [f"image {first + number}" for number in range(len(files))]
        for name, encoded in zip(names, files, strict=True):
            try:
                images[name], sizes_px[name] = sandboxed(
                    self._limits, downscale_single, bytes(encoded), self._finder.downscaler, name
                )
            except UnitError as error:
                columns[name] = {"error": printable(str(error))}
        with as_gwm_error(FloatingPointError):
            predictions = self._finder.segment([*images.values()], [*sizes_px.values()])
        columns |= zip(
            images, (mask_columns(each) | instance_columns(each) for each in predictions), strict=True
        )
        return [MaskRow(source=name, frame_index=None, **columns[name]) for name in names]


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
        "objects": described_objects(mask) if has_mask else None,
        "error": mask.error.replace(f"{folder}/", "") if mask.error and folder else mask.error,
    }


def _png(mask: MaskRow) -> str:
    pixels = decode_mask(mask.mask_rle or b"", mask.height_px or 0, mask.width_px or 0)
    return base64.b64encode(encode_mask_png(pixels)).decode()


def _load_pyfunc(data_path: str, model_config: Mapping[str, Scalar] | None = None) -> ServedModel:
    """The model whose files are in `data_path`; MLflow gives the values that were logged, or given at its start."""
    values = served_values() | dict(model_config or {})
    return ServedModel(single_image_config(values | {"model": data_path}))
