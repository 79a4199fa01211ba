"""Zones: named regions of the frame, by which exports divide events and tracks once the masks exist.

Zones are stored under a *key*: the name of the video or folder to which they apply, or EVERY_INPUT.
"""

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

NamedRegions = list[tuple[str, Roi]]
"""Regions with the names of their zones. Several may belong to one zone."""


class Zones:
    """The zones of all videos of an export."""

    def __init__(self, regions_by_key: Mapping[str, NamedRegions]) -> None:
        self._regions_by_key = regions_by_key
        self._first_size_by_key: dict[str, Size] = {}
        self._cached_masks = lru_cache(maxsize=8)(self._draw_masks)

    @staticmethod
    def read(spec: str, limits: DecodeLimits, video_names: Iterable[str]) -> "Zones":
        """Reads the option `zones=`: inline polygons, which are numbered from 1, a file, or a folder of files.

        GwmError if it cannot be read, or if the name of one of its files seems mistyped.
        """
        names = list(video_names)
        with files.errors_of("zones", spec):
            urls = files.files_of(spec)
            if not urls:
                region = files.parse_polygons(spec, "zones")
                numbered = enumerate(region["polygons"], 1)
                regions: NamedRegions = [
                    (str(number), {**region, "polygons": [polygon]}) for number, polygon in numbered
                ]
                return Zones({EVERY_INPUT: regions})
            if EVERY_INPUT in urls:
                files.say_other_camera("zones", urls[EVERY_INPUT], names)
            video_keys = {key for name in names for key in files.keys_of(name)}
            by_key = _read_zone_files(urls, limits, video_keys)
            unused = by_key.keys() - video_keys - {EVERY_INPUT}
            without_file = [name for name in names if files.key_for(name, by_key) == EVERY_INPUT]
            files.refuse_mistyped("zones", unused, without_file)
            zones = Zones(by_key)
            files.say_rivals("zones", names, by_key)
            without_zones = [name for name in names if not zones._keys_for(name)]
            if without_zones:
                more = f" and {len(without_zones) - 1:,} more" if len(without_zones) > 1 else ""
                say_once(f"gwm: zones has no file for {printable(without_zones[0])}{more}.")
            return zones

    def masks(self, name: str, size_px: Size) -> dict[str, Mask]:
        """Returns a video's zones as masks, by their sorted names; GwmError if one cannot fit frames of this size."""
        try:
            return self._cached_masks(self._keys_for(name), size_px) if all(size_px) else {}
        except UnitError as error:
            raise GwmError(printable(f"zones do not fit {name}: {error}.")) from error

    def _keys_for(self, video_name: str) -> tuple[str, ...]:
        """Returns the keys whose zones apply to a video: that of all videos, and the video's most specific one."""
        keys = {EVERY_INPUT, files.key_for(video_name, self._regions_by_key)}
        return tuple(sorted(keys & self._regions_by_key.keys()))

    def _draw_masks(self, keys: tuple[str, ...], size_px: Size) -> dict[str, Mask]:
        """Rasterises the zones of these keys. It warns of a doubtful fit, and raises UnitError for a wrong one."""
        masks = defaultdict[str, Mask](lambda: np.zeros(size_px, np.bool_))
        for key in keys:
            for zone, region in self._regions_by_key[key]:
                for misfit in misfits(region, size_px, PLAIN):
                    if misfit.is_certain:
                        raise UnitError(f"zone {zone} {misfit.reason}")
                    say_once(f"gwm: zone {printable(zone)} {misfit.reason}.")
                if is_in_pixels(region) and self._first_size_by_key.setdefault(key, size_px) != size_px:
                    say_once(
                        f"gwm: zone {printable(zone)} is in pixels, for videos of several sizes: {STATE_SIZE}."
                    )
                masks[zone] |= drawn(region, size_px)
        return {zone: masks[zone] for zone in sorted(masks)}


def _read_zone_files(
    urls: Mapping[str, str], limits: DecodeLimits, video_keys: set[str]
) -> dict[str, NamedRegions]:
    """Reads zone files, given by their paths without suffix, and returns their regions by the key they apply to.

    A file that is named like a video or its folder has that camera's zones. Any other file is named after a zone, and
    applies to the videos that are named like the file's folder, or to all if it is at the top. But it is taken for the
    file of a missing camera if it lies beside cameras' files, or at the top with labels of its own.
    """
    regions_by_key = defaultdict[str, NamedRegions](list)
    folders_with_camera_files = {posixpath.dirname(path) for path in urls if path in video_keys}
    for path, url in urls.items():
        regions = files.read_regions(url, limits, by_label=True)
        folder = posixpath.dirname(path)
        has_labels = list(regions) != [path]
        is_named_after_zone = folder not in folders_with_camera_files and (folder or not has_labels)
        key = folder if is_named_after_zone else path
        regions_by_key[key] += regions.items()
    return dict(regions_by_key)
