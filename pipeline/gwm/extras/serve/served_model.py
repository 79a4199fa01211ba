"""Serves a trained segmenter as an MLflow model, which takes encoded images and returns the masks of `gwm segment`.

This is the model's loader module: MLflow imports it from the copy of gwm's two packages inside the model, and calls
`_load_pyfunc`. It needs neither MLflow nor Ray, and nothing of a model is unpickled.
"""

import base64
import binascii
import json
import sys
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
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
from gwm.formats.masks import MaskRow
from gwm.formats.model import Model, open_predictor
from gwm.formats.rle import decode_mask
from gwm.inputs.sandbox import sandboxed
from gwm.media.images import downscale_single
from gwm.media.pictures import encode_mask_png
from gwm.tracking.mlflow_models import IMAGE, MIN_CONFIDENCE_PARAM, served_values

if TYPE_CHECKING:
    from gwm_model.inference.predictor import Predictor

Answer = dict[str, Any]


class ServedModel:
    """A segmenter behind MLflow's `predict`."""

    def __init__(self, config: SegmentConfig) -> None:
        model = Model.open(str(config.model), config.input_scales)
        check_min_confidence(config, model)
        device = "cuda" if usable_gpus() else "cpu"
        set_up_torch(torch.get_num_threads(), device)
        self._finder, self._limits = open_predictor(config, model, device), config.decode
        self._config = config
        self._model = model

    def predict(self, table: Mapping[str, Any], params: Mapping[str, Any] | None = None) -> list[Answer]:
        """Segments each encoded image in the column `image`, and returns the results in order (see `answer`).

        Raises GwmError if `min_confidence` in `params` is out of range, or if the network's output is not finite.
        """
        finder = self._finder_for(params or {})
        images = _images_in(table[IMAGE])
        opened = (self._opened(encoded, f"image {number}") for number, encoded in enumerate(images))
        with as_gwm_error(FloatingPointError):
            rows = columns_of(finder, opened, objects=True)
            return [answer(MaskRow(source="", **columns)) for columns in rows]

    def _finder_for(self, params: Mapping[str, Any]) -> "Predictor":
        """Returns the finder with a request's `min_confidence`. Other requests may run meanwhile, so it is a copy."""
        min_confidence = params.get(MIN_CONFIDENCE_PARAM)
        if min_confidence is None:
            return self._finder
        with as_gwm_error(ValueError):
            config = replace(self._config, min_confidence=float(min_confidence))
        check_min_confidence(config, self._model)
        return replace(self._finder, min_confidence=config.min_confidence)

    def _opened(self, encoded: object, name: str) -> Opened:
        if not isinstance(encoded, str | bytes | bytearray | memoryview):
            return f"{name} is neither the bytes of an image file nor their base64"
        try:
            return sandboxed(
                self._limits, downscale_single, _file_bytes(encoded), self._finder.downscaler, name
            )
        except UnitError as error:
            return printable(str(error))


def _images_in(column: Iterable[object]) -> Iterator[object]:
    """Yields a column's images. MLflow puts a whole list of texts, such as its input example, into a single cell."""
    for cell in column:
        if isinstance(cell, list) or (isinstance(cell, np.ndarray) and cell.dtype.kind in "OSU"):
            yield from cell
        else:
            yield cell


def _file_bytes(value: str | bytes | bytearray | memoryview) -> bytes:
    """Returns the image file in a request. MLflow decodes base64 in its `dataframe_` forms, but not in the others."""
    content = value.encode(errors="replace") if isinstance(value, str) else bytes(value)
    try:
        return base64.b64decode(content.translate(None, b"\r\n"), validate=True)
    except binascii.Error:  # every image format has bytes that base64 lacks
        return content


def answer(mask: MaskRow, folder: str = "") -> Answer:
    """Returns a mask row as a dict for JSON, with the mask also as a PNG in base64.

    For a failed row, every value but `error` is None. `folder` is removed from the paths in the error message.
    """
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
    """Loads the model in `data_path` for MLflow. `model_config` holds the options logged or given at load time."""
    _forget_unused_code(data_path)
    values = served_values() | dict(model_config or {})
    # MLflow stores a list of numbers as its JSON text.
    lists = {
        name: json.loads(value)
        for name, value in values.items()
        if isinstance(value, str) and value.startswith("[")
    }
    return ServedModel(single_image_config(values | lists | {"model": data_path}))


def _forget_unused_code(data_path: str) -> None:
    """Takes the model's copy of gwm off `sys.path` again, if the program has imported another gwm before.

    MLflow has put it first, so the processes that decode images would run another version than this one.
    """
    code = Path(data_path).resolve().parent.parent / "code"
    if not Path(__file__).resolve().is_relative_to(code):
        sys.path[:] = [folder for folder in sys.path if Path(folder).resolve() != code]
