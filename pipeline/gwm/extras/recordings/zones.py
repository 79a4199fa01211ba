"""Named zones: regions by which events and tracks are told apart, once the masks are there."""

import posixpath
from collections import defaultdict
from collections.abc import Iterable, Mapping
from functools import lru_cache

import numpy as np

from gwm.common.console import printable, say_once
from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits
from gwm.media.ffmpeg.index import PLAIN
from gwm.media.images import Mask
from gwm.roi import files
from gwm.roi.files import EVERY_INPUT
from gwm.roi.shapes import STATE_SIZE, Roi, Size, drawn, is_in_pixels, misfits


class Zones:
    """Zones with their names, by the video or the folder that they are for."""

    def __init__(self, by_key: Mapping[str, list[tuple[str, Roi]]]) -> None:
        self._by_key, self._first_size = by_key, dict[str, Size]()
        self._masks = lru_cache(maxsize=8)(self._draw)

    @staticmethod
    def read(spec: str, limits: DecodeLimits, names: Iterable[str]) -> "Zones":
        """Those of `zones=` for the videos of these names; GwmError if they cannot be read, or are for none of them."""
        names = [*names]
        with files.errors_of("zones", spec):
            if not (urls := files.files_of(spec)):
                region = files.parse_polygons(spec, "zones")
                numbered = enumerate(region["polygons"], 1)
                return Zones(
                    {EVERY_INPUT: [(str(n), {**region, "polygons": [each]}) for n, each in numbered]}
                )
            if EVERY_INPUT in urls:
                files.say_other_camera("zones", urls[EVERY_INPUT], names)
            zones = Zones(_by_key(urls, limits, {key for name in names for key in files.keys_of(name)}))
            files.say_rivals("zones", names, zones._by_key)
            if without := [name for name in names if not zones._keys(name)]:
                if len(without) == len(names):
                    raise UnitError(f"none of its files is named like a video or its folder, as {names[0]}")
                more = f" and {len(without) - 1:,} more" * (len(without) > 1)
                say_once(f"gwm: zones has no file for {printable(without[0])}{more}.")
            return zones

    def masks(self, name: str, size_px: Size) -> dict[str, Mask]:
        """A video's zones by their sorted names; GwmError if one cannot be meant for its frames."""
        try:
            return self._masks(self._keys(name), size_px) if all(size_px) else {}
        except UnitError as error:
            raise GwmError(printable(f"zones do not fit {name}: {error}.")) from error

    def _keys(self, name: str) -> tuple[str, ...]:
        return tuple(sorted({EVERY_INPUT, files.key_for(name, self._by_key)} & self._by_key.keys()))

    def _draw(self, keys: tuple[str, ...], size_px: Size) -> dict[str, Mask]:
        masks = defaultdict[str, Mask](lambda: np.zeros(size_px, np.bool_))
        for key in keys:
            for zone, region in self._by_key[key]:
                for misfit in misfits(region, size_px, PLAIN):
                    if misfit.is_certain:
                        raise UnitError(f"zone {zone} {misfit.reason}")
                    say_once(f"gwm: zone {printable(zone)} {misfit.reason}.")
                if is_in_pixels(region) and self._first_size.setdefault(key, size_px) != size_px:
                    say_once(
                        f"gwm: zone {printable(zone)} is in pixels, for videos of several sizes: {STATE_SIZE}."
                    )
                masks[zone] |= drawn(region, size_px)
        return {zone: masks[zone] for zone in sorted(masks)}


def _by_key(
    urls: Mapping[str, str], limits: DecodeLimits, known: set[str]
) -> dict[str, list[tuple[str, Roi]]]:
    """A file that is named like a video is for that. Any other is for the videos of its folder's name, or for all.

    But it is taken for a missing camera's if it lies beside those of cameras, or at the top with labels of its own.
    """
    by_key = defaultdict[str, list[tuple[str, Roi]]](list)
    of_cameras = {posixpath.dirname(key) for key in urls if key in known}
    for path, url in urls.items():
        regions, folder = files.read_regions(url, limits, by_label=True), posixpath.dirname(path)
        is_zone = folder not in of_cameras and (folder or [*regions] == [path])
        key = folder if is_zone else path
        if key in known or key == EVERY_INPUT:
            by_key[key] += regions.items()
        else:
            say_once(f"gwm: zones has a file for {printable(key)}, but no video has that name.")
    return dict(by_key)
