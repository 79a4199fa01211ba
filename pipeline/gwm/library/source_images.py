"""Reads the images and video frames of which masks were made, unless they have changed since."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np

from gwm.common.console import say, without_secrets
from gwm.common.errors import GwmError, UnitError
from gwm.common.load_config import load_config, python_options
from gwm.config import DecodeLimits, ExportConfig
from gwm.extras.export.shards import by_source, misnumbered_shards
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import unit_of
from gwm.formats.masks import MaskRow
from gwm.formats.originals import FRAMES_AT_ONCE, Inputs
from gwm.inputs.sandbox import sandboxed
from gwm.io import storage
from gwm.media.frames import closing_video
from gwm.media.images import read_image
from gwm.resume.input_changes import CAUSES, Change, InputChanges, find_changes
from gwm.resume.moves import with_inputs_nearby
from gwm_model.images import Image

WITHOUT_IMAGE: tuple[Change, ...] = ("replaced", "deleted", "moved")
"""After these changes, an input's path does not lead to the image of its mask."""
NO_IMAGE = np.zeros((0, 0, 3), np.uint8)


class SourceImage(NamedTuple):
    """The image of a mask row, or an empty one and the reason."""

    image: Image
    error: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceImages:
    """The inputs of an output of masks, as Ray's workers get them."""

    inputs: Inputs
    limits: DecodeLimits
    changes: InputChanges
    misnumbered_units: frozenset[str]
    """The shards of videos whose frames an earlier version numbered wrongly."""

    @staticmethod
    def of(output: Dataset, images: str | None, decode: Mapping[str, Any]) -> "SourceImages":
        """Compares an output with its inputs, and warns of changed ones. Raises GwmError if none is left."""
        output = with_inputs_nearby(output)
        spec = images or output.record.inputs
        values = {"format": "images", "masks": output.url, "output": "none", "decode": decode}
        config = load_config(ExportConfig, None, [], python_options(values))
        limits = output.record.list_options(config.decode)
        limits = replace(limits, value_range=limits.value_range or output.record.value_range)
        changes = find_changes(output, spec, limits)
        if not changes.has_unchanged:
            raise GwmError(f"The inputs of {output.url} are not in {spec}: give their path as images.")
        for change in WITHOUT_IMAGE:
            if sentence := changes.sentence(change, "so those rows have no image"):
                say(f"gwm: {sentence}")
        inputs = Inputs(storage.absolute(spec), limits, output.root_for(spec))
        misnumbered = misnumbered_shards(replace(config, decode=limits), inputs)
        return SourceImages(
            inputs=inputs,
            limits=limits,
            changes=replace(changes, videos=[]),  # workers need no list of them
            misnumbered_units=frozenset(map(unit_of, misnumbered)),
        )

    def read(self, unit: str, rows: Sequence[MaskRow]) -> Iterator[SourceImage]:
        """Yields the image of each row of a shard."""
        for own_rows in by_source(rows):
            reason = self.why_no_image(unit, own_rows[0].source)
            yield from _without_images(own_rows, reason) if reason else self._of_one_input(own_rows)

    def why_no_image(self, unit: str, source: str) -> str | None:
        """Returns why an input's rows in a shard have no image, as far as that is known without reading it."""
        if (change := self.changes.of(unit, source)) in WITHOUT_IMAGE:
            return f"the input was {CAUSES[change]}"
        return (
            "an earlier version numbered the frames differently" if unit in self.misnumbered_units else None
        )

    def _of_one_input(self, rows: Sequence[MaskRow]) -> Iterator[SourceImage]:
        """Yields the images for the rows of one image or video. After an unreadable frame, the rest have none."""
        decoded = self._decoded([row for row in rows if row.mask_rle is not None])
        for position, row in enumerate(rows):
            try:
                yield SourceImage(NO_IMAGE, row.error) if row.mask_rle is None else SourceImage(next(decoded))
            except UnitError as error:
                yield from _without_images(rows[position:], without_secrets(str(error)))
                return

    def _decoded(self, rows: Sequence[MaskRow]) -> Iterator[Image]:
        frames = self.inputs.frame_list(rows)
        if frames.kind == "video":
            with closing_video(self.limits):
                yield from frames.stream(rows[0].size_px, self.limits, FRAMES_AT_ONCE)
            return
        for url, row in zip(frames.urls, rows, strict=True):
            image = sandboxed(self.limits, read_image, url)
            if image.shape[:2] != row.size_px:
                raise UnitError("the image is not the size of its mask")
            yield image


def _without_images(rows: Sequence[MaskRow], reason: str) -> list[SourceImage]:
    return [SourceImage(NO_IMAGE, row.error or reason) for row in rows]
