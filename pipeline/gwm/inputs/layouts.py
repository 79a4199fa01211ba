"""The layouts of published datasets: which folders hold annotations, and which members of an archive are frames."""

import posixpath
import re
from collections import defaultdict
from collections.abc import Iterable
from functools import lru_cache

from gwm.inputs.frame_names import FEWEST_FRAMES, are_counted, frames_among, pattern_of
from gwm.inputs.kinds import FRAME_SUFFIXES, suffix_of
from gwm.io import storage

ANNOTATIONS = re.compile(
    r"(?<=/)(?:annotations?(?:[-_]\w+)?|ground[-_]?truth|gt|masks?|labels|segmentation(?:class|object)\w*)(?=/)",
    re.IGNORECASE,
)
IMAGE_FOLDERS = ("JPEGImages", "images", "Images", "frames", "imgs", "input")
"""Names of image folders. A folder named like `masks` counts as annotations only if one of these is its sibling."""
FRAMES_SUFFIX = ".frames"
"""The suffix in the name of a video whose frames are image files in an archive."""
WHOLE_ARCHIVE = "all"


class AnnotationFolders:
    """Finds the folders of masks beside those of images, as in DAVIS and YouTube-VOS."""

    def __init__(self) -> None:
        self.found: dict[str, None] = {}
        self._has_images = lru_cache(maxsize=1024)(_has_images)
        self._holding = lru_cache(maxsize=16)(self._folder_above)

    def hold(self, url: str, start: int) -> bool:
        """Whether a file is inside an annotation folder. Only the part of `url` from index `start` on is searched."""
        return self._holding(url[: url.rfind("/") + 1], start)

    def _folder_above(self, folder: str, start: int) -> bool:
        for name in ANNOTATIONS.finditer(folder, start):
            if self._has_images(folder[: name.start() - 1]):
                self.found[folder[: name.end()]] = None
                return True
        return False


def _has_images(parent: str) -> bool:
    return any(storage.is_folder(storage.join(parent, name)) for name in IMAGE_FOLDERS)


def annotation_members(names: Iterable[str]) -> set[str]:
    """Returns the members of an archive that are in an annotation folder next to an image folder."""
    paths = [f"/{name}" for name in names]
    beside = re.compile(f"/(?:{'|'.join(IMAGE_FOLDERS)})(?=/)")
    parents = {path[: found.start()] for path in paths for found in beside.finditer(path)}
    return {
        path[1:]
        for path in paths
        if any(path[: each.start() - 1] in parents for each in ANNOTATIONS.finditer(path))
    }


def video_of_member(name: str) -> str:
    """Returns the name of the video that a member would be a frame of: `clip` for `clip.007.jpg`, else its folder."""
    folder, base = posixpath.split(name)
    sample, _, field = posixpath.splitext(base)[0].partition(".")
    video = posixpath.join(folder, sample) if re.search(r"\d", field) else folder
    return f"{video or WHOLE_ARCHIVE}{FRAMES_SUFFIX}"


def frames_by_video(names: Iterable[str], *, is_told: bool) -> dict[str, list[str]]:
    """Groups an archive's images by video. Top-level or unevenly numbered ones count only with `is_told`."""
    sequences = defaultdict[str, defaultdict[tuple[str, str], list[str]]](lambda: defaultdict(list))
    for name in names:
        if suffix_of(name) in FRAME_SUFFIXES:
            sequences[video_of_member(name)][pattern_of(name), suffix_of(name)].append(name)
    videos = {}
    for video, own in sequences.items():
        # Beside 007.jpg there may be 007.depth.png.
        best = min(
            own, key=lambda kind: (-len(own[kind]), len(kind[0]), kind[1] not in (".jpg", ".jpeg"), kind)
        )
        frames = frames_among(own[best])
        is_clear = video != f"{WHOLE_ARCHIVE}{FRAMES_SUFFIX}" and are_counted(frames)
        if is_clear or (is_told and len(frames) >= FEWEST_FRAMES - 1 and "0" in best[0]):
            videos[video] = frames
    return videos
