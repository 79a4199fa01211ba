"""Tells which videos are one recording: clips of one file, a sequence in several resolutions, and identical copies."""

import re
from collections.abc import Hashable, Mapping

from gwm.inputs.kinds import ARCHIVE_SUFFIXES, KINDS, suffix_of
from gwm.inputs.layouts import FRAMES_SUFFIX

CLIP = re.compile(r"(.+)/(?:[\d.]+|nan)-(?:[\d.]+|inf|nan)(\.\w+)", re.DOTALL)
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


def recording_of(name: str) -> str:
    """Returns a video's name without a clip's times and without resolutions: `walk.mp4` for `480p/walk.mp4/0-2.mp4`."""
    clip = CLIP.fullmatch(name)
    return _IN_NAME.sub("", clip[1] if clip and _is_video(clip[1], clip[2]) else name)


def _is_video(parent: str, clip_suffix: str) -> bool:
    """Whether what precedes a name like `10-12.mp4` is a video, and not a folder of files that are named so."""
    if suffix_of(parent) in KINDS:
        return True
    is_in_archive = any(suffix_of(part) in ARCHIVE_SUFFIXES for part in parent.split("/"))
    return not is_in_archive and (clip_suffix == FRAMES_SUFFIX or ON_THE_WEB.match(parent) is not None)


def recordings_of(contents: Mapping[str, Hashable]) -> dict[str, str]:
    """Maps each video's name to its recording's, which is the alphabetically first `recording_of` of its videos.

    `contents` has, by name, a value that identical files share, such as `ShardEntry.content`; None if it is unknown.
    """
    joined: dict[str, str] = {}

    def first(recording: str) -> str:
        while (other := joined.get(recording)) is not None:
            joined[recording], recording = joined.get(other, other), other
        return recording

    by_content: dict[Hashable, str] = {}
    names = {name: recording_of(name) for name in contents}
    for name, content in contents.items():
        if content is not None:
            one, other = sorted((first(names[name]), first(by_content.setdefault(content, names[name]))))
            if one != other:
                joined[other] = one
    return {name: first(recording) for name, recording in names.items()}
