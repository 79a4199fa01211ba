"""Tells which videos are one recording: clips of one file, a sequence in several resolutions, and identical copies."""

import posixpath
import re
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from itertools import chain, groupby, islice
from typing import TypeVar

from gwm.inputs.kinds import ARCHIVE_SUFFIXES, KINDS, suffix_of
from gwm.inputs.layouts import FRAMES_SUFFIX
from gwm.inputs.repeats import without_row

T = TypeVar("T")

CLIP = re.compile(r"(.+)/(?:(?:frames-)?[\d.]+-(?:[\d.]+|inf)|row-\d+)(\.\w+)", re.DOTALL)
"""Matches the name that `clip_lists.clips_of` gives a clip; the groups are its video and its suffix."""
ON_THE_WEB = re.compile(r"[\w.-]+(?:\.[a-z]{2,}|:\d+)/.")
"""Matches a name that begins with a host. The address of a video may have no suffix."""
_SIZE = r"(?:144|2[47]0|360|480|540|576|720|1080|1440|2160|4320)[pi](?:\d\d)?|\d{3,4}x\d{3,4}|[248]k"
RESOLUTION = re.compile(
    rf"{_SIZE}|(?:full|low|high|hi)[-_ ]?res(?:olution)?|(?:full[-_ ]?|[fu])hd", re.IGNORECASE
)
"""Matches a resolution as it is written in names, such as `480p`, `1920x1080` or DAVIS's `Full-Resolution`."""
_IN_NAME = re.compile(
    rf"(?<![^/])(?:{RESOLUTION.pattern})/|[-_. ](?:{RESOLUTION.pattern})(?![a-z\d])", re.IGNORECASE
)
IN_RESOLUTION = re.compile(
    rf"((?:.*/)?JPEGImages)/({RESOLUTION.pattern})/(.+/[^/]+)", re.IGNORECASE | re.DOTALL
)
"""Matches a frame in DAVIS's layout; the groups are the folder of all resolutions, the frame's own, and the rest."""
MOST_COMPARED = 1_000_000
"""The most files that are held back at once, to see which of them exist in two resolutions."""


def without_resolution(name: str) -> str:
    """Returns a video's name without the resolutions in it: `walk.mp4` for `480p/walk.mp4` and `walk_720p.mp4`."""
    return _IN_NAME.sub("", name)


def recording_of(name: str) -> str:
    """Returns a video's name without a clip's times and without resolutions: `walk.mp4` for `480p/walk.mp4/0-2.mp4`."""
    name = without_row(name)
    clip = CLIP.fullmatch(name)
    return without_resolution(clip[1] if clip and _is_video(clip[1], clip[2]) else name)


def _is_video(parent: str, clip_suffix: str) -> bool:
    """Whether what precedes a name like `10-12.mp4` is a video, and not a folder of files that are named so."""
    if suffix_of(parent) in KINDS:
        return True
    is_in_archive = any(suffix_of(part) in ARCHIVE_SUFFIXES for part in parent.split("/"))
    return not is_in_archive and (clip_suffix == FRAMES_SUFFIX or ON_THE_WEB.match(parent) is not None)


def recordings_of(contents: Mapping[str, Hashable], *more: Mapping[str, Hashable]) -> dict[str, str]:
    """Maps each video's name to its recording's, which is the alphabetically first `recording_of` of its videos.

    `contents` has, by name, a value that identical files share, such as `ShardEntry.content`; None if it is unknown.
    `more` are other such values, any of which also joins two videos.
    """
    joined: dict[str, str] = {}

    def first(recording: str) -> str:
        while (other := joined.get(recording)) is not None:
            joined[recording], recording = joined.get(other, other), other
        return recording

    by_content: dict[Hashable, str] = {}
    names = {name: recording_of(name) for name in contents}
    for name, content in chain(contents.items(), *(each.items() for each in more)):
        if content is not None:
            one, other = sorted((first(names[name]), first(by_content.setdefault(content, names[name]))))
            if one != other:
                joined[other] = one
    return {name: first(recording) for name, recording in names.items()}


def in_one_resolution(
    files: Iterable[T], path_of: Callable[[T], str], left_out: dict[str, str]
) -> Iterator[T]:
    """Yields the files, but each sequence of DAVIS's layout in its lowest resolution only. It needs no request.

    `left_out` gets the folders of resolutions that lose files, each with the one that is read instead.
    """

    def parent(file: T) -> str | None:
        found = "JPEGImages/" in (path := path_of(file)) and IN_RESOLUTION.fullmatch(path)
        return found[1] if found else None

    for folder, group in groupby(files, parent):
        own = iter(group)
        if folder is not None:
            some = [*islice(own, MOST_COMPARED)]
            repeated = repeated_sequences(map(path_of, some), left_out) if len(some) < MOST_COMPARED else ()
            yield from (file for file in some if posixpath.dirname(path_of(file)) not in repeated)
        yield from own


def repeated_sequences(paths: Iterable[str], left_out: dict[str, str]) -> set[str]:
    """Returns the folders of frames that a lower resolution has too. `left_out` is as in `in_one_resolution`."""
    frames = defaultdict[tuple[str, str], defaultdict[str, set[str]]](lambda: defaultdict(set))
    for found in filter(None, map(IN_RESOLUTION.fullmatch, paths)):
        sequence, _, name = found[3].rpartition("/")
        frames[found[1], sequence][found[2]].add(posixpath.splitext(name)[0])
    repeated = set()
    for (folder, sequence), own in frames.items():
        lowest, *others = sorted(own, key=_height)
        for other in (each for each in others if own[each] <= own[lowest]):
            repeated.add(f"{folder}/{other}/{sequence}")
            left_out[f"{folder}/{other}"] = f"{folder}/{lowest}"
    return repeated


def _height(resolution: str) -> int:
    """About how many rows a frame of this resolution has."""
    if found := re.search(r"(\d+)[pi]|x(\d+)|(\d)k", resolution.lower()):
        return int(found[1] or found[2] or 540 * int(found[3]))
    return 0 if resolution.lower().startswith("low") else 1080
