"""The reference frames of a video: a few copies from all over it, which show what moves there and what never does."""

import posixpath
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from gwm.common.errors import parsing
from gwm.extras.distill.detector.motion.camera import StaticCamera
from gwm.formats import ownership
from gwm.formats.rle import decode_mask
from gwm.io import storage
from gwm_model.images import decode_image
from gwm_model.scene.background import NumberedFrame

MAX_REFERENCES = 24
MIN_REFERENCES = 12
"""A video has this many if its frames are large, or if many videos are watched."""
REFERENCES_PER_PLACE = 3
"""All videos together have at most so many reference frames for each image of the sample."""
REFERENCE_PIXELS = 24_000_000
"""The pixels of one video's references, which bound the memory of its background model."""


def input_of(name: str) -> str:
    """Returns the part of a copy's name that all copies of one input share."""
    return name.rpartition("-")[0]


def copy_name(input_name: str, number: int) -> str:
    """Returns the name of the file with one of an input's copies."""
    return f"{input_name}-{number:07d}.jpg"


class References(NamedTuple):
    """The copied reference frames of one video."""

    folder: str
    input_name: str
    is_sampled: Sequence[bool]
    """For each of them, whether the sample has the same frame. The detector has not learned from the others."""
    duration_s: float
    region_rle: str | None = None
    """The mask of any region of interest, as hexadecimal RLE."""

    def camera(self, frames: Sequence[NumberedFrame]) -> StaticCamera:
        """Builds the static scenes from the frames that `read` has returned."""
        if self.region_rle is None:
            return StaticCamera.of(frames)
        region = decode_mask(bytes.fromhex(self.region_rle), *frames[0].picture.shape[:2])
        return StaticCamera.of(frames, region if region.any() else None)

    def read(self) -> list[NumberedFrame]:
        """Reads the frames."""
        urls = [
            storage.join(self.folder, copy_name(self.input_name, number))
            for number in range(len(self.is_sampled))
        ]
        return [
            NumberedFrame(decode_image(storage.read_bytes(url)), number) for number, url in enumerate(urls)
        ]


def write_references(folder: str, videos: Iterable[References]) -> None:
    """Writes the index of a folder of reference frames beside it."""
    index = {video.input_name: (video.is_sampled, video.duration_s, video.region_rle) for video in videos}
    ownership.write_json(*posixpath.split(f"{folder}.json"), {"reference_frames": index})


def read_references(folder: str) -> dict[str, References]:
    """Returns the videos in a folder of reference frames, by the names of these inputs."""
    with parsing(url := f"{folder}.json"):
        index = storage.read_json(url)["reference_frames"]
        return {name: References(folder, name, *index[name]) for name in sorted(index)}
