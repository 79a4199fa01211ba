"""The regions of interest of a job: `decode.roi` includes areas of the frame, and `decode.ignore` excludes them.

The driver copies the user's regions into the output as regions.json, which workers read and reruns are compared with.
"""

import json
import posixpath
import sys
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from itertools import chain, islice

import cv2
import numpy as np

from gwm.common.console import printable, say_once
from gwm.common.errors import GwmError, UnitError, parsing
from gwm.config import DecodeLimits, FrameSelection
from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.inputs.kinds import Source, stem_of
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.sources import unpacked
from gwm.io import storage
from gwm.media.ffmpeg.index import PLAIN, Look, VideoIndex
from gwm.media.images import Mask
from gwm.media.video import size_and_look
from gwm.roi import files
from gwm.roi.files import EVERY_INPUT, key_for, keys_of
from gwm.roi.shapes import STATE_SIZE, Misfit, Roi, Size, drawn, is_in_pixels, is_redrawn, misfits
from gwm_model.images import anchor_positions

FILE = "regions.json"
OPTIONS = ("roi", "ignore")
MOST_LISTED, MOST_OPENED = 4096, 16
"""Limits of the initial check: the inputs whose names are checked, and the first frames opened per region."""


class RegionsOfInterest:
    """The include (`decode.roi`) and ignore (`decode.ignore`) regions, by video or folder name."""

    def __init__(self, by_option: Mapping[str, Mapping[str, Roi]]) -> None:
        self._by_option = by_option

    @staticmethod
    def given(decode: FrameSelection) -> "RegionsOfInterest":
        """Reads the regions that `decode.roi` and `decode.ignore` name. Raises GwmError if one cannot be read."""
        return RegionsOfInterest(
            {option: _read(option, getattr(decode, option), decode) for option in OPTIONS}
        )

    @staticmethod
    def of(output: Dataset) -> "RegionsOfInterest":
        """Reads the regions that are saved in an output."""
        url = storage.join(output.url, FILE)
        with parsing(url, "delete it, and rerun the command that made it"):
            return RegionsOfInterest(storage.read_json(url) if output.record.has_roi else {})

    def keep_in(self, output: Dataset) -> None:
        """Saves the regions as regions.json. Raises GwmError if they changed for an input that may already be done."""
        if not output.record.has_roi or ownership.create_file(
            output.url, FILE, json.dumps(self._by_option).encode()
        ):
            return
        before = RegionsOfInterest.of(output)
        stored = before._by_option
        regions = {
            option: _as_stored(stored.get(option, {}), given) for option, given in self._by_option.items()
        }
        if stored != regions:
            now = RegionsOfInterest(regions)
            done = sorted({EVERY_INPUT, *(entry.source for entry in output.table())})
            if changed := [name for name in done if before._of_input(name) != now._of_input(name)]:
                raise GwmError(
                    f"{output.url} was made with another decode.roi or "
                    f"decode.ignore{changed[0] and f' for {changed[0]}'}: choose another output, or use the original "
                    "regions."
                )
            ownership.write_json(output.url, FILE, regions)

    def watched(
        self, name: str, source_px: tuple[int, int], size_px: tuple[int, int] | None = None
    ) -> Mask | None:
        """Returns the mask of the area to segment in an input, at its own size or `size_px`; None if unrestricted."""
        regions = self._of_input(name)
        return _watched(json.dumps(regions), source_px, size_px or source_px) if any(regions) else None

    def check(self, inputs: Iterable[Source], decode: FrameSelection, output: str) -> None:
        """Checks that the regions fit some inputs' frames and names; warns if unsure, raises GwmError if clearly not.

        An existing output is resumed despite a misfit, and `check_video` fails only the affected videos.
        """
        if not any(self._by_option.values()):
            return
        inputs = iter(inputs)
        listed = [*islice(inputs, MOST_LISTED)]
        self.check_names(chain(listed, inputs), decode, output)
        self.check_frames(listed, decode, output)
        names = [source.name for source in listed]
        for option, regions in self._by_option.items():
            if EVERY_INPUT in regions:
                files.say_other_camera(f"decode.{option}", getattr(decode, option), names)
            else:
                files.say_rivals(f"decode.{option}", names, regions)
        if len(listed) < MOST_LISTED and all(source.kind != "archive" for source in listed):
            self.say_doubts(names)

    def check_names(self, inputs: Iterable[Source], limits: DecodeLimits, output: str) -> None:
        """Raises GwmError if a folder of regions has a file whose name seems mistyped.

        The videos that the output has results of count too. The listing ends once every file has matched.
        """
        unused = {option: regions.keys() - {EVERY_INPUT} for option, regions in self._by_option.items()}
        if not any(unused.values()):
            return
        existing = Dataset.found(output)
        for name in {entry.source for entry in existing.table()} if existing else ():
            for keys in unused.values():
                keys.difference_update(keys_of(name))
        without_file: dict[str, list[str]] = {option: [] for option in unused}
        for source in unpacked(inputs, limits, sys.maxsize):
            for option, keys in unused.items():
                keys.difference_update(keys_of(source.name))
                has_file = key_for(source.name, self._by_option[option]) != EVERY_INPUT
                if not has_file and len(without_file[option]) < MOST_LISTED:
                    without_file[option].append(source.name)
            if not any(unused.values()):
                return
        for option, names in without_file.items():
            files.refuse_mistyped(f"decode.{option}", unused[option], names)

    def check_frames(self, inputs: Sequence[Source], limits: DecodeLimits, output: str) -> None:
        """Checks that the regions fit a few inputs' first frames. A clear misfit in a new output raises GwmError."""
        alike = defaultdict[tuple[str, ...], list[Source]](list)
        for source in inputs:
            if source.kind != "archive" and any(self._of_input(source.name)):
                alike[(source.kind, *self._titles(source.name))].append(source)
        for sources in alike.values():
            some = [sources[at] for at in anchor_positions(len(sources), MOST_OPENED)]
            self._try_on(some, limits, may_refuse=Dataset.found(output) is None)

    def check_video(self, name: str, index: VideoIndex) -> list[str]:
        """Returns warnings about a video's regions. Raises UnitError if they clearly do not fit the video."""
        found = self._misfits(name, (index.height_px, index.width_px), index.look)
        if certain := [each for each in found if each.is_certain]:
            error = UnitError(certain[0].reason)
            error.is_passing = True  # the next run may have another region for it
            raise error
        return [f"gwm: {each.reason}." for each in found]

    def say_misfits(self, name: str, size_px: Size) -> None:
        """Warns if a video's existing masks were made with regions that clearly do not fit it."""
        for misfit in self._misfits(name, size_px, PLAIN):
            if misfit.is_certain:
                say_once(f"gwm: {misfit.reason}.")

    def say_doubts(self, names: Iterable[str]) -> None:
        """Warns of region files that match several of these videos, and of videos without a region file."""
        names = sorted(names)
        for option, regions in self._by_option.items():
            files.say_rivals(f"decode.{option}", names if regions else (), regions)
            users = defaultdict[str, list[str]](list)
            for name in names if regions and EVERY_INPUT not in regions else ():
                users[key_for(name, regions)].append(name)
            if without := users.pop(EVERY_INPUT, None):
                say_once(f"gwm: decode.{option} has no file for {_some(without)}.")
            for key, own in users.items():
                namesakes = [name for name in own if key in (posixpath.basename(name), stem_of(name))]
                if len({*map(posixpath.dirname, namesakes)}) > 1:
                    say_once(f"gwm: decode.{option} has one file for {_some(namesakes)}, in several folders.")

    def _try_on(self, sources: Sequence[Source], limits: DecodeLimits, *, may_refuse: bool) -> None:
        """Warns or raises if regions do not fit these inputs' frames. Of still images, only one needs to fit."""
        found, sizes = dict[str, Sequence[Misfit]](), set[Size]()
        for source in sources:
            try:
                size_px, look = sandboxed(limits, size_and_look, source)
            except UnitError:  # it fails when its turn comes
                continue
            if size_px[0] * size_px[1] <= limits.max_pixels:
                found[source.name] = self._misfits(source.name, size_px, look)
                sizes.add(size_px)
        certain = {name: each.reason for name, own in found.items() for each in own if each.is_certain}
        if may_refuse and certain and (sources[0].kind != "image" or len(certain) == len(found)):
            name, reason = min(certain.items())
            raise GwmError(f"{printable(name)}: {reason}.")
        for misfit in (each for own in found.values() for each in own):
            say_once(f"gwm: {misfit.reason}.")
        for title, region in zip(self._titles(sources[0].name), self._of_input(sources[0].name), strict=True):
            if region and is_in_pixels(region) and len(sizes) > 1:
                say_once(f"gwm: {title} is in pixels, for inputs of several sizes: {STATE_SIZE}.")

    def _misfits(self, name: str, size_px: Size, look: Look) -> Sequence[Misfit]:
        regions, plain = self._of_input(name), Look(look.pixel_aspect, turns=look.turns)
        return _misfits(json.dumps(regions), self._titles(name), size_px, plain) if any(regions) else ()

    def _titles(self, name: str) -> tuple[str, ...]:
        keys = {option: key_for(name, self._by_option.get(option, {})) for option in OPTIONS}
        return tuple(f"decode.{option}{key and f' for {printable(key)}'}" for option, key in keys.items())

    def _of_input(self, name: str) -> list[Roi | None]:
        every = (self._by_option.get(option, {}) for option in OPTIONS)
        return [regions.get(key_for(name, regions)) for regions in every]


def _as_stored(stored: Mapping[str, Roi], given: Mapping[str, Roi]) -> dict[str, Roi]:
    """Returns the given regions, but with the stored pixels of those that an earlier version has drawn."""
    return {
        key: stored[key] if is_redrawn(stored.get(key, {}), region) else region
        for key, region in given.items()
    }


def _some(names: Sequence[str]) -> str:
    return printable(", ".join(names[:3])) + f" and {len(names) - 3:,} more" * (len(names) > 3)


@lru_cache(maxsize=64)
def _misfits(regions: str, titles: tuple[str, ...], size_px: Size, look: Look) -> Sequence[Misfit]:
    found = [
        Misfit(f"{title} {each.reason}", each.is_certain)
        for title, region in zip(titles, json.loads(regions), strict=True)
        for each in (misfits(region, size_px, look) if region else ())
    ]
    if not any(each.is_certain for each in found) and not _watched(regions, size_px, size_px).any():
        within = f" of {titles[0]}" if json.loads(regions)[0] else ""
        found.append(Misfit(f"{titles[1]} leaves nothing{within} to segment, so all masks are empty"))
    return found


@lru_cache(maxsize=8)
def _watched(regions: str, source_px: tuple[int, int], size_px: tuple[int, int]) -> Mask:
    roi, ignore = json.loads(regions)
    inside = drawn(roi, source_px) if roi else np.ones(source_px, np.bool_)
    pixels = (inside & ~drawn(ignore, source_px) if ignore else inside).astype(np.float32)
    return np.asarray(cv2.resize(pixels, size_px[::-1], interpolation=cv2.INTER_AREA) >= 0.5)


def _read(option: str, spec: str | None, limits: DecodeLimits) -> dict[str, Roi]:
    if spec is None:
        return {}
    with files.errors_of(f"decode.{option}", spec):
        if not (urls := files.files_of(spec)):
            return {EVERY_INPUT: files.parse_polygons(spec, f"decode.{option}")}
        return {
            key: region for key, url in urls.items() for region in files.read_regions(url, limits).values()
        }
