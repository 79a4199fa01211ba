"""Identifies a video by its content, whatever its name, its archive and its container.

Models record these digests, so they must never change between versions. That is why they hash compressed pictures:
decoded pixels depend on the version of FFmpeg, on the processor and on the options of `decode`.
"""

import hashlib
import os
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import dropwhile, islice
from typing import Any, BinaryIO

import av.error
from av.bitstream import BitStreamFilterContext
from av.video.stream import VideoStream

from gwm.common.errors import UnitError
from gwm.config import DecodeLimits
from gwm.inputs.animations import is_webp
from gwm.inputs.files import open_input
from gwm.inputs.image_files import image_bytes
from gwm.inputs.positions import position_at
from gwm.inputs.sandbox import allow_more_time, sandboxed
from gwm.inputs.tiff import is_tiff
from gwm.media.ffmpeg.index import SLOWEST_BYTES_PER_S
from gwm.media.ffmpeg.streams import errors_of, open_stream, packets_of
from gwm.media.frames import FrameList

DIGEST_BYTES = 8
FIRST_PACKETS, FIRST_BYTES, LAST_PACKETS = 256, 2**23, 4
"""A video file is known by its first packets, up to either limit, and by its last ones."""
PACKETS_BEFORE_END = 64
"""A seek for the last packets aims so far before the end, since it may miss, and packets are out of order."""
NUM_SAMPLES, SAMPLE_BYTES = 16, 2**16
"""A folder of frames is known by so many evenly spaced files, and a stack by as many pieces of this size."""
ONLY_PICTURES = {"h264": "pass_types=1-5", "hevc": "pass_types=0-31", "av1": "pass_types=3|4|6"}
"""By codec, the options of FFmpeg's `filter_units` that drop the headers which containers store in different places."""


def video_digest(files: FrameList, limits: DecodeLimits) -> bytes:
    """Returns the digest of the video that has all these frames, or no bytes if a part of it cannot be read."""
    with suppress(UnitError):
        if files.kind == "files":
            step = -(-len(files) // NUM_SAMPLES)
            return sandboxed(limits, _of_frame_files, [*files.urls[::step], files.urls[-1]])
        return sandboxed(
            limits, _of_file, files.urls[0], files.pts[-PACKETS_BEFORE_END:][0], len(files) * files.timed
        )
    return b""


def _of_frame_files(urls: Sequence[str]) -> bytes:
    return _digest(map(image_bytes, urls))


def _of_file(url: str, pts_near_end: int, num_timed_frames: int) -> bytes:
    with errors_of(url), open_input(url) as file:
        if is_tiff(file) or is_webp(file):
            return _digest(_samples(url, file))
        return _digest(_pictures(url, file, pts_near_end, num_timed_frames))


def _digest(pieces: Iterator[bytes]) -> bytes:
    hashed, num_bytes = hashlib.blake2b(digest_size=DIGEST_BYTES), 0
    for piece in pieces:
        hashed.update(piece)
        num_bytes += len(piece)
    return hashed.digest() if num_bytes else b""


def _samples(url: str, file: BinaryIO) -> Iterator[bytes]:
    """Yields evenly spaced pieces of a file that has no packets, after the number of a TIFF's stage position."""
    yield str(position_at(url)).encode()
    last_start = max(0, file.seek(0, os.SEEK_END) - SAMPLE_BYTES)
    for number in range(NUM_SAMPLES):
        file.seek(number * last_start // (NUM_SAMPLES - 1))
        yield file.read(SAMPLE_BYTES)


def _pictures(url: str, file: BinaryIO, pts_near_end: int, num_timed_frames: int) -> Iterator[bytes]:
    """Yields the first and the last compressed pictures. It skips the others if the frames have time stamps."""
    allow_more_time(file.seek(0, os.SEEK_END) / SLOWEST_BYTES_PER_S)
    with open_stream(url, file) as (container, stream):
        # A remux drops what precedes the first keyframe.
        packets = dropwhile(lambda packet: not packet.is_keyframe, packets_of(container, stream))
        num_packets = num_bytes = 0
        for packet in islice(packets, FIRST_PACKETS):
            yield (picture := _picture(packet, stream))
            num_packets, num_bytes = num_packets + 1, num_bytes + len(picture)
            if num_bytes >= FIRST_BYTES:
                break
        if num_timed_frames > num_packets + 2 * PACKETS_BEFORE_END:
            with suppress(av.error.FFmpegError):
                container.seek(pts_near_end, stream=stream)
        for packet in deque(packets_of(container, stream), LAST_PACKETS):
            yield _picture(packet, stream)


def _picture(packet: Any, stream: VideoStream) -> bytes:
    """Returns the bytes of a packet that are the same in every container."""
    options = ONLY_PICTURES.get(stream.codec_context.codec.canonical_name)
    if options is None:
        return bytes(packet)
    return b"".join(map(bytes, BitStreamFilterContext(f"filter_units={options}", stream).filter(packet)))
