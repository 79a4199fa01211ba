"""Writes the report of `gwm adapt`, which shows some of the training photographs and frames with their masks."""

from collections.abc import Iterator, Mapping, Sequence

import numpy as np
import torch

from gwm.common.errors import UnitError
from gwm.config import AdaptConfig, DecodeLimits, FrameSelection
from gwm.engine.job import Job
from gwm.formats.validation import read_validation, what_to_expect
from gwm.inputs.kinds import Source
from gwm.inputs.sandbox import sandboxed
from gwm.io import storage
from gwm.labels.truth.pictures import Picture
from gwm.media.frames import all_frames
from gwm.media.pictures import encode_jpeg, overlay, picture_size
from gwm.media.video import probe
from gwm.report.curves import read_losses
from gwm.report.draw import SIDE_PX
from gwm.report.page import NAME, Report, Sample, write_report
from gwm_model import ObjectFinder, Segmenter
from gwm_model.images import Image, anchor_positions
from gwm_model.provenance import with_terms

FRAMES_OF_A_VIDEO = 4
"""The report samples at least this many frames of a video, because they decide together what its object is."""


def write_adaptation_report(
    job: Job[AdaptConfig],
    learned: Segmenter,
    sources: Sequence[Source],
    measured: Mapping[str, Mapping[str, float]],
) -> None:
    """Writes report.html beside the model.

    `measured` has the label-free metrics `before` and `after` training, by name. If a model was given, its masks are
    shown beside those of the trained model.
    """
    config = job.config
    if config.report.num_samples == 0:
        return
    finders = {"mask": ObjectFinder(segmenter=learned)}
    if job.model is not None:
        finders = {"before": ObjectFinder(segmenter=job.model.segmenter()), "after": finders["mask"]}
    chosen = [sources[place] for place in anchor_positions(len(sources), config.report.num_samples)]
    num_frames = max(FRAMES_OF_A_VIDEO, config.report.num_samples // len(chosen))
    training, validation = storage.join(config.output, "work", "model"), read_validation(config.output)
    report = Report(
        title="Masks of the trained model",
        lead=what_to_expect(validation["examples"])
        if "examples" in validation
        else (
            "The model was trained on these images and videos alone, without labels. Each mask is predicted from a "
            "single image. For still images, training uses what their objects have in common; for videos, it uses "
            "motion."
        ),
        facts={
            "trained on": config.images,
            "started from": config.model or "a pretrained backbone",
            **{name.replace("_", " "): _change(values) for name, values in measured.items() if values},
        },
        samples=[
            sample for source in chosen for sample in _samples(source, finders, num_frames, config.decode)
        ],
        rests_on=with_terms(learned.rests_on),
        warning=validation.get("warning", ""),
        losses=read_losses(training) if storage.exists(training) else None,
    )
    write_report(storage.join(config.output, NAME), report)


def _change(values: Mapping[str, float]) -> str:
    return f"{values['before']:.3f} before, {values['after']:.3f} after"


def _samples(
    source: Source, finders: Mapping[str, ObjectFinder], num_frames: int, limits: DecodeLimits
) -> Iterator[Sample]:
    """Yields the report's samples of a photograph or of some frames of a video, with each finder's masks."""
    try:
        images, numbers = _images(source, num_frames, limits)
    except UnitError as error:
        yield Sample(name=source.name, note=str(error))
        return
    pixels = torch.from_numpy(images).permute(0, 3, 1, 2)
    masks = {
        title: (
            finder.find(pixels[0])[None]
            if numbers == [None]
            else finder.find_in_video(pixels, every_frame=True)
        ).numpy()
        for title, finder in finders.items()
    }
    for place, number in enumerate(numbers):
        pictures = {"image": encode_jpeg(images[place])}
        for title, each in masks.items():
            pictures[title] = encode_jpeg(overlay(images[place], each[place].astype(np.float32)))
        yield Sample(name=source.name, frame_index=number, pictures=pictures)


def _images(source: Source, num_frames: int, limits: DecodeLimits) -> tuple[Image, list[int | None]]:
    """Reads a photograph or some frames of a video, and returns them as RGB [N, H, W, 3] with their frame indices.

    The images are downscaled for the report. A photograph's index is None.
    """
    if source.kind == "image":
        return np.ascontiguousarray(Picture(source).read(limits)[0])[None], [None]
    index = sandboxed(limits, probe, source)
    frames = all_frames(source, index)
    if not (kept := index.selected(FrameSelection.of(limits)).tolist()):
        raise UnitError(f"{source.name} has no frame to show")
    numbers = [kept[place] for place in anchor_positions(len(kept), num_frames)]
    read = frames.pick(numbers).read(*picture_size(index.height_px, index.width_px, SIDE_PX), limits)
    return np.ascontiguousarray(read.transpose(0, 2, 3, 1)), [*numbers]
