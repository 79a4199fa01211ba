"""Copies the sampled images and frames, and the reference frames of videos, into folders of JPEG files."""

import math
import random
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from gwm.common.console import printable, without_secrets
from gwm.common.errors import UnitError
from gwm.config import FrameSelection
from gwm.engine.planning import check_size
from gwm.engine.stage import Stage
from gwm.extras.distill.detector.familiarity import grey_outside
from gwm.extras.distill.references import (
    MIN_REFERENCES,
    REFERENCE_PIXELS,
    References,
    copy_name,
)
from gwm.extras.distill.sample import Draw, one_in_each_span
from gwm.formats import ownership
from gwm.formats.rle import encode_mask
from gwm.inputs.kinds import Source
from gwm.inputs.sandbox import sandboxed
from gwm.io import storage
from gwm.labels.truth.pictures import Picture
from gwm.masks.load_chunk import load_stills
from gwm.media.frames import FrameList, all_frames, channels_last, closing_video
from gwm.media.video import probe
from gwm.roi import RegionsOfInterest
from gwm_model.images import Image, as_pixels, downscaled_size, encode_image, resize_map
from gwm_model.stills import Downscaler

SAMPLE = "sample"
REFERENCES = "references"
"""The folders in the work folder with the copies."""


class Copied(NamedTuple):
    """What has become of a `Draw`."""

    titles: dict[str, str]
    """The name of each image or frame for people, by the name of its copy."""
    error: str = ""
    references: References | None = None


class CopySample(Stage[Draw, Copied]):
    """The stage that decodes the sample and its reference frames. Outside a region of interest, they become grey."""

    def __init__(
        self, work_url: str, selection: FrameSelection, side_px: int, examples: Sequence[Picture]
    ) -> None:
        self._folder = storage.join(work_url, SAMPLE)
        self._references_folder = storage.join(work_url, REFERENCES)
        self._selection = selection
        self._side_px = side_px
        self._example_titles = {picture.title for picture in examples}
        self._regions = RegionsOfInterest.given(selection)

    def work(self, unit: Draw) -> Iterator[Copied]:
        """Copies an image, or some frames of a video. If that fails, the frames before the fault are kept."""
        titles: dict[str, str] = {}
        references = None
        try:
            if unit.source.kind == "image":
                self._copy(unit, Picture(unit.source), self._still(unit.source), titles)
            else:
                references = self._copy_frames(unit, titles)
        except UnitError as error:
            yield Copied(titles, printable(without_secrets(str(error))))
        else:
            yield Copied(titles, references=references)

    def _copy(self, unit: Draw, picture: Picture, image: Image, titles: dict[str, str]) -> None:
        """Writes an image unless it is an example, and adds it to the titles of its input's copies."""
        if picture.title not in self._example_titles:
            name = copy_name(unit.name, len(titles))
            ownership.write_bytes(storage.join(self._folder, name), encode_image(image), ownership.proven)
            titles[name] = printable(without_secrets(picture.title))

    def _still(self, source: Source) -> Image:
        files = FrameList(kind="files", urls=(source.url,))
        loaded = load_stills(files, self._selection, Downscaler(self._side_px))
        if error := loaded.errors[0]:
            raise UnitError(error)
        return self._watched(as_pixels(loaded.pictures[0]), source, loaded.sizes_px[0])

    def _copy_frames(self, unit: Draw, titles: dict[str, str]) -> References | None:
        """Copies a video's frames and any reference frames, in one pass."""
        index = sandboxed(self._selection, probe, unit.source)
        size_px = index.height_px, index.width_px
        check_size(unit.source, *size_px, self._selection)
        selected = index.selected(self._selection)
        frames = all_frames(unit.source, index)
        copied_px = downscaled_size(*size_px, self._side_px)
        generator = random.Random(f"{unit.seed} {unit.number}")  # noqa: S311  no secret
        moving = np.intersect1d(selected, np.array(unit.moving_frames, int))
        others = np.setdiff1d(selected, moving)
        num_spread = unit.num_frames + len(unit.moving_frames) - len(moving)
        sampled = [*moving.tolist(), *others[one_in_each_span(len(others), num_spread, generator)].tolist()]
        num_references = min(
            unit.num_references, max(MIN_REFERENCES, REFERENCE_PIXELS // math.prod(copied_px))
        )
        references = selected[one_in_each_span(len(selected), num_references, generator)].tolist()
        with closing_video(self._selection):
            for number in sorted({*sampled, *references}):
                (frame,) = frames.pick([number]).read(*copied_px, self._selection, keep_open=True)
                image = self._watched(channels_last(frame), unit.source, size_px)
                if number in sampled:
                    self._copy(unit, Picture(unit.source, number), image, titles)
                if number in references:
                    name = copy_name(unit.name, references.index(number))
                    ownership.write_bytes(
                        storage.join(self._references_folder, name), encode_image(image), ownership.proven
                    )
        if not references:
            return None
        duration_s = float(np.ptp(index.at_rate(self._selection.frame_rate).times_s[selected]))
        is_sampled = [number in sampled for number in references]
        region = self._regions.watched(unit.source.name, size_px)
        region_rle = None if region is None else encode_mask(resize_map(region, copied_px) > 0.5).hex()
        return References(self._references_folder, unit.name, is_sampled, duration_s, region_rle)

    def _watched(self, image: Image, source: Source, size_px: tuple[int, int]) -> Image:
        region = self._regions.watched(source.name, size_px)
        return image if region is None else grey_outside(image, region)
