"""Leaves the images that were a model's own examples out of its scores, which they would make look too good."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import compress, islice, zip_longest

from gwm.common.console import counted, printable, say
from gwm.common.errors import GwmError
from gwm.config import EvaluateConfig
from gwm.extras.evaluate.plan import FramesToScore
from gwm.extras.evaluate.predictions import Predictions
from gwm.formats.model import model_description
from gwm.formats.record import read_record
from gwm.inputs.kinds import Source
from gwm.io.listing import in_order
from gwm.labels.truth.objects import ObjectTruth
from gwm.labels.truth.pictures import Picture, image_at

Copies = Collection[Picture]
"""The pictures that show one scored image: that of the ground truth, and the one that was segmented."""


def _find_new_images(examples: Mapping[str, str], images: Iterable[Copies], data: str) -> list[bool] | None:
    """Returns whether each image of `data` is new to a model with these `example_images`; None if all are.

    Raises GwmError if all images were examples.
    """
    if not examples:
        return None
    # The identity of a frame ends in its number, and takes a read of its video.
    endings = {identity.rpartition(" ")[2] for identity in examples}

    def name_as_example(copies: Copies) -> str | None:
        possible = (
            each for each in copies if each.source.kind != "video" or str(each.frame_index) in endings
        )
        return next(filter(None, (examples.get(each.identity()) for each in possible)), None)

    names = [*in_order(name_as_example, images)]
    if all(names):
        raise GwmError(
            f"All images of {data} were examples of the model, so their scores would say nothing of new "
            "images: score others."
        )
    if not (seen := [*filter(None, names)]):
        return None
    say(
        f"gwm: the scores leave out {counted(len(seen), 'image')} that the model had as examples, such as "
        f"{printable(seen[0])}."
    )
    return [name is None for name in names]


def new_objects(
    truth: ObjectTruth, examples: Mapping[str, str], data: str, segmented: Iterable[Picture | None] = ()
) -> tuple[ObjectTruth, list[bool]]:
    """Returns the ground truth without the examples, and which of its images are left. GwmError if no object is."""
    labelled = (Picture(image_at(each.url)) if each.url else None for each in truth.images)
    copies = ({*filter(None, pair)} for pair in zip_longest(labelled, segmented))
    are_new = _find_new_images(examples, copies, data)
    if are_new is None:
        return truth, [True] * len(truth.images)
    truth = replace(truth, images=[*compress(truth.images, are_new)])
    if not truth.counts:
        raise GwmError(f"All objects of {data} are in images that were examples of the model: score others.")
    return truth, are_new


def new_frames(
    planned: Sequence[FramesToScore],
    examples: Mapping[str, str],
    data: str,
    predictions: Predictions | None = None,
) -> list[FramesToScore]:
    """Returns the units of work without the frames that were examples. Raises GwmError if none is left."""
    videos = predictions.videos() if predictions else {}
    copies = (each for unit in planned for each in _copies(unit, videos))
    are_new = _find_new_images(examples, copies, data)
    if are_new is None:
        return [*planned]
    flags = iter(are_new)
    units = [unit.where([*islice(flags, len(unit.names))]) for unit in planned]
    return [unit for unit in units if unit.names]


def _copies(unit: FramesToScore, segmented_videos: Mapping[str, Source]) -> Iterator[Copies]:
    images = unit.images
    for number, position in enumerate(unit.frame_index):
        copies = []
        if images.kind == "files":
            copies.append(Picture(image_at(images.urls[position])))
        elif images.kind == "video":
            copies.append(Picture(Source(url=images.urls[0], name=unit.sequence, kind="video"), position))
        place = unit.masks[number] if unit.masks else None
        video = segmented_videos.get(place.video) if place else None
        if video and video.kind == "video" and unit.is_video:
            copies.append(Picture(video, position))
        yield copies


def example_images(config: EvaluateConfig) -> dict[str, str]:
    """Returns the `example_images` of the scored model, or of that of the scored masks; none if it is unknown.

    `config.model` must be a folder.
    """
    with suppress(GwmError):
        model = config.model
        if config.masks is not None and not config.masks.lower().endswith(".zip"):
            record = read_record(config.masks)
            model = record.text("model") if record else None
        if model:
            with model_description(model) as description:
                return dict(description.get("example_images", {}))
    return {}
