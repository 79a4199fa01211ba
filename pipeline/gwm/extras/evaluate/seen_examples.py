"""Tells whether a model is scored on images that were its own examples, which makes its scores look too good."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any

from gwm.common.console import counted, say
from gwm.common.errors import GwmError
from gwm.config import EvaluateConfig
from gwm.extras.evaluate.plan import FramesToScore
from gwm.formats.model import model_description
from gwm.formats.record import read_record
from gwm.io.listing import in_order
from gwm.labels.truth.pictures import Picture, image_at

NUM_NAMED = 3


def seen_examples(config: EvaluateConfig, scored: Iterable[Picture]) -> dict[str, Any]:
    """Warns if the scored model, or that of the scored masks, was fitted to some of these images.

    Returns `examples_scored` and `warning` for the summary, or an empty dict. `config.model` must be a folder.
    """
    examples = _example_images(config)
    if not examples:
        return {}
    identities = in_order(Picture.identity, scored)
    names = [examples[identity] for identity in identities if identity in examples]
    if not names:
        return {}
    listed = ", ".join(names[:NUM_NAMED]) + (", …" if len(names) > NUM_NAMED else "")
    warning = (
        f"The scores include {counted(len(names), 'image')} that the model was fitted to as examples ({listed}), so "
        "they are too high for new images: score other images."
    )
    say(f"gwm: {warning}")
    return {"examples_scored": len(names), "warning": warning}


def frame_files(planned: Sequence[FramesToScore]) -> Iterator[Picture]:
    """Yields the image files among the frames whose masks are scored."""
    for frames in planned:
        if frames.images.kind == "files":
            yield from (Picture(image_at(url)) for url in frames.images.pick(frames.frame_index).urls)


def _example_images(config: EvaluateConfig) -> dict[str, str]:
    """Returns the names of the model's examples by their `Picture.identity`; none if the model is gone or unknown."""
    with suppress(GwmError):
        model = config.model
        if config.masks is not None and not config.masks.lower().endswith(".zip"):
            record = read_record(config.masks)
            model = record.text("model") if record else None
        if model:
            with model_description(model) as description:
                return dict(description.get("example_images", {}))
    return {}
