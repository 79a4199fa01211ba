"""Refuses a model whose description is past a limit, before a network is built from it."""

from collections.abc import Mapping
from typing import Any

from gwm.common.errors import GwmError
from gwm.common.limits import MAX_MODEL_DESCRIPTION_BYTES, MAX_MODEL_LAYERS, MAX_MODEL_SIDE_PX, size_in_words


def check_description_size(content: bytes, subject: str) -> None:
    """Raises GwmError, whose message begins with `subject`, if a segmenter.json is too long."""
    if len(content) > MAX_MODEL_DESCRIPTION_BYTES:
        raise GwmError(
            f"{subject} is larger than the {size_in_words(MAX_MODEL_DESCRIPTION_BYTES)} that gwm takes."
        )


def check_segmenter_size(config: Mapping[str, Any], subject: str) -> None:
    """Raises GwmError if the fields of a `SegmenterConfig` ask for a network that no machine could run."""
    sizes = {
        "height_px": (config.get("height_px", 0), MAX_MODEL_SIDE_PX),
        "width_px": (config.get("width_px", 0), MAX_MODEL_SIDE_PX),
        "decoder_layers": (config.get("decoder_layers", 0), MAX_MODEL_LAYERS),
        "backbone.blocks": (max(config.get("backbone", {}).get("blocks") or [0]), MAX_MODEL_LAYERS - 1),
    }
    for name, (size, limit) in sizes.items():
        if size != "auto" and size > limit:
            raise GwmError(f"{subject} has {name}={size}, and gwm takes up to {limit:,}.")
