"""Decoding: PyAV alone against the decoding of a clip as the stage does it, and a clip from the middle of a video.

Both decode the same file with the same threads and scale every frame with the same kernel; the frames must be
equal. Ours decodes in a child process, so that a broken file cannot take a worker along.

Planning is compared with that of another checkout, if GWM_BASELINE names its folder.
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import av
import numpy as np
from av.video.reformatter import Interpolation
from common import davis_frames, read_frames, report, rounded, side_by_side

from gwm.config import DecodeLimits
from gwm.inputs.kinds import Source
from gwm.media.ffmpeg.pixels import EXACT
from gwm.media.frames import FrameList, all_frames
from gwm.media.video import Frames, probe

HEIGHT_PX, WIDTH_PX = 240, 428
CLIP_FRAMES = 32
LONG_REPEATS = 40
LIMITS = DecodeLimits()
PLANNING = r"""
import io, json, re, sys, time
from pathlib import Path
from gwm.common import storage
from gwm.media.frames import all_frames
from gwm.inputs.sources import Source
from gwm.media.video import decode_frames, probe

class Counted(io.FileIO):
    num_bytes = 0
    def read(self, size=-1):
        data = super().read(size)
        Counted.num_bytes += len(data)
        return data

storage.open_read, source, seconds = Counted, Source(url=sys.argv[1], name="v", kind="video"), []
for _ in range(int(sys.argv[2])):
    Counted.num_bytes, began = 0, time.process_time()
    frames = all_frames(source, probe(source))
    seconds.append(time.process_time() - began)
num_bytes, last = Counted.num_bytes, frames.pick(range(len(frames) - 32, len(frames)))
decode_frames(source.url, last.pts, seek_pts=last.seek_pts, timed=last.timed, sizes_px=((240, 428),))
peak_kib = int(re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1])
print(json.dumps({"seconds": min(seconds), "bytes": num_bytes, "peak_mib": peak_kib / 1024}))
"""
"""A program that plans a video some times, and decodes its last clip."""


def write_video(path: Path, repeats: int) -> None:
    """A DAVIS sequence as H.264 at 480 x 854, over and over, a keyframe every 2 seconds."""
    frames = read_frames(davis_frames("blackswan"), 480, 854)
    with av.open(str(path), "w") as container:
        stream: Any = container.add_stream("libx264", rate=25, options={"g": "50", "preset": "fast"})
        stream.width, stream.height, stream.pix_fmt = 854, 480, "yuv420p"
        for _ in range(repeats):
            for frame in frames:
                container.mux(stream.encode(av.VideoFrame.from_ndarray(frame, format="rgb24")))
        container.mux(stream.encode())


def by_pyav(path: Path, count: int) -> Frames:
    """The first frames, decoded and scaled by PyAV with one thread."""
    frames = np.empty((count, 3, HEIGHT_PX, WIDTH_PX), np.uint8)
    with av.open(str(path)) as container:
        stream = container.streams.video[0]
        stream.codec_context.thread_count = 1
        for number, frame in zip(range(count), container.decode(stream), strict=False):
            scaled = frame.reformat(
                WIDTH_PX, HEIGHT_PX, "rgb24", interpolation=Interpolation.AREA | EXACT, threads=1
            )
            frames[number] = scaled.to_ndarray().transpose(2, 0, 1)
    return frames


def planned(path: Path) -> FrameList:
    """The frames of a video, as planning finds them."""
    source = Source(url=str(path), name=path.name, kind="video")
    return all_frames(source, probe(source))


def clip(frames: FrameList, first: int, count: int) -> Frames:
    """A clip as the stage decodes it."""
    return frames.pick(range(first, first + count)).read(HEIGHT_PX, WIDTH_PX, LIMITS)


def planning(path: Path, checkout: str | None = None, rounds: int = 20) -> dict[str, float]:
    """What PLANNING measures in a new process, with this code or that of a checkout."""
    elsewhere = {"PYTHONPATH": f"{checkout}:{checkout}/pipeline"} if checkout else {}
    command = [sys.executable, "-P", "-c", PLANNING, str(path), str(rounds)]
    return dict(json.loads(subprocess.check_output(command, env=os.environ | elsewhere)))


def report_planning(short: Path, long: Path) -> None:
    """Prints the rows of planning; the long video has ten times the frames."""
    small, large = (planning(path, rounds=1)["peak_mib"] for path in (short, long))
    what = "planning, and the last clip of ten times the frames"
    report(
        "decode",
        what,
        "times the memory",
        large / small,
        at_most=1.05,
        **rounded(short_mib=small, long_mib=large),
    )
    for path in (short, long) if (baseline := os.environ.get("GWM_BASELINE")) else ():
        pairs = [(planning(path, baseline), planning(path)) for _ in range(3)]
        for name in ("bytes", "seconds"):
            before, now = (min(each[name] for each in side) for side in zip(*pairs, strict=True))
            what = f"planning {path.name}"
            report(
                "decode",
                what,
                f"times the baseline's {name}",
                now / before,
                at_most=1,
                before=before,
                now=now,
            )


def main() -> None:
    """Prints a row for each target."""
    with tempfile.TemporaryDirectory() as temporary:
        short, long = Path(temporary) / "short.mp4", Path(temporary) / "long.mp4"
        write_video(short, 4)
        write_video(long, LONG_REPEATS)
        report_planning(short, long)
        short_frames, long_frames = planned(short), planned(long)
        clip(short_frames, 0, 2)  # the child is there
        whole = side_by_side(lambda: by_pyav(short, 160), lambda: clip(short_frames, 0, 160), rounds=11)
        assert np.array_equal(whole.expected, whole.result)
        report(
            "decode",
            "480 x 854 H.264 to 240 x 428, 1 thread",
            "times the frames/s of PyAV alone",
            whole.ratio,
            at_least=0.9,
            **rounded(pyav_s=whole.reference_s, ours_s=whole.ours_s),
        )
        count = 50 * LONG_REPEATS
        middle = side_by_side(
            lambda: clip(long_frames, 0, CLIP_FRAMES),
            lambda: clip(long_frames, count // 2, CLIP_FRAMES),
            rounds=5,
        )
        report(
            "decode",
            f"{CLIP_FRAMES} frames from the middle of {count}",
            "times the first clip's seconds",
            middle.ours_s / middle.reference_s,
            at_most=3,
            **rounded(first_clip_s=middle.reference_s, middle_clip_s=middle.ours_s),
        )


if __name__ == "__main__":
    main()
