"""Measures the masks of whole default commands on static cameras, and compares their speed with DVR-Scan's.

    python infra/benchmarks/cameras.py WORK [quality] [model] [empty] [changes] [speed] [clips] [hour] [moving]

WORK keeps the outputs that are scored. `speed` needs dvr-scan and ffmpeg on the PATH. It and `moving` also time the
checkout that GWM_EARLIER names.
"""

import json
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from itertools import islice
from pathlib import Path
from threading import Thread
from typing import Any

import cv2
import numpy as np
import psutil
import pyarrow.parquet as pq
from common import DATA, EARLIER, LONG, MAX_RATIO_TO_EARLIER, frames_of, measured, recording, report, rounded

from gwm.extras.demo.scenes import write_video
from gwm.extras.evaluate.metrics import jaccard
from gwm.formats.masks import MaskRow, mask_rows
from gwm.formats.rle import decode_mask

TUNING = ("badminton", "canoe", "sbi-caviar1", "sbi-cavignal", "sbi-highwayii", "sbi-humanbody2")
OTHERS = ("highway", "sbi-candela")
EMPTY = {
    "events/waving-trees": 240,
    "events/cdnet-office": 569,
    "footage/long/room-people": 45,
    "footage/long/canoe": 600,
}
"""This many frames at the start show nobody."""
MODEL_FRAMES = 12


def segment(videos: Path, output: Path, *options: str) -> dict[str, float]:
    """Runs a command; returns its `wall_s`, its progress's longest `standstill_s`, and its processes' `peak_mib`."""
    shutil.rmtree(output, ignore_errors=True)
    times, counts, sizes = [time.perf_counter()], dict[str, int](), [0]

    def weigh() -> None:
        while process.poll() is None:
            with suppress(psutil.Error):
                own = psutil.Process(process.pid)
                sizes.append(
                    sum(each.memory_full_info().pss for each in (own, *own.children(recursive=True)))
                )
            time.sleep(10)

    command = [sys.executable, "-m", "gwm", "segment", str(videos), str(output), *options]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as process:
        Thread(target=weigh, daemon=True).start()
        for line in process.stderr or ():
            if line.startswith('{"stage"') and (said := json.loads(line))["done"] != counts.get(
                said["stage"], 0
            ):
                counts[said["stage"]] = said["done"]
                times.append(time.perf_counter())
    assert process.returncode == 0, line
    times.append(time.perf_counter())
    return rounded(
        wall_s=times[-1] - times[0], standstill_s=np.diff(times).max(), peak_mib=max(sizes) / 2**20
    )


def rows_of(video: Path, work: Path) -> dict[int, MaskRow]:
    if not (summary := work / video.stem / "summary.json").exists():
        segment(video, summary.parent)
    if (way := json.loads(summary.read_text())["ways"][video.name]) != "direct":
        print(f"{video.name}: {way}")
    return {row.frame_index or 0: row for row in mask_rows(pq.read_table(summary.parent / "shards"))}


def truths_of(name: str) -> dict[int, np.ndarray]:
    """Returns the true masks that are not empty."""
    paths = sorted((LONG / name).glob("*.png"))
    masks = {int(path.stem): np.asarray(cv2.imread(str(path), 0)) > 249 for path in paths}
    return {number: mask for number, mask in masks.items() if mask.mean() > 0.002}


def j_of(rows: dict[int, MaskRow], truths: dict[int, np.ndarray]) -> float:
    scores = [jaccard(decode_mask(rows[n].mask_rle or b"", *each.shape), each) for n, each in truths.items()]
    return round(100 * float(np.mean(scores)), 1)


def quality(work: Path) -> None:
    for name in (*OTHERS, *TUNING):
        report("cameras", name, "J", j_of(rows_of(LONG / f"{name}.mp4", work), truths_of(name)))


def model(work: Path) -> None:
    """Scores the fallback model in OUTPUT/model on some frames of each video. `quality` must have run before."""
    for name in (*OTHERS, *TUNING):
        truths, folder = truths_of(name), work / f"{name}-frames"
        numbers = [[*truths][(2 * n + 1) * len(truths) // (2 * MODEL_FRAMES)] for n in range(MODEL_FRAMES)]
        folder.mkdir(exist_ok=True)
        for number, frame in enumerate(frames_of(LONG / f"{name}.mp4")):
            if number in numbers:
                cv2.imwrite(str(folder / f"{number:06d}.png"), frame[..., ::-1])
        segment(folder, work / "alone", f"model={work}/{name}/model", "frames=true", "report.num_samples=0")
        rows = dict(zip(numbers, mask_rows(pq.read_table(work / "alone/shards")), strict=True))
        report("cameras", name, "J of the model", j_of(rows, {n: truths[n] for n in numbers}))


def empty(work: Path) -> None:
    write_video(
        work / "trees-alone.mp4", np.stack([*islice(frames_of(DATA / "events/waving-trees.mp4"), 240)])
    )
    for video, count in (
        (work / "trees-alone.mp4", 240),
        *((DATA / f"{n}.mp4", c) for n, c in EMPTY.items()),
    ):
        rows = rows_of(video, work)
        report(
            "cameras",
            video.stem,
            f"of {count} empty frames with a mask",
            sum(bool(rows[n].area_fraction) for n in range(count)),
        )


def changes(work: Path) -> None:
    """Scores one video in four versions: as it is, with a lamp on one side, with a knocked camera, and at dusk."""
    frames, truths = [*frames_of(LONG / "sbi-caviar1.mp4")], truths_of("sbi-caviar1")
    lamp = np.linspace(0.55, 1.15, frames[0].shape[1])[:, None]
    parts: dict[str, Callable[[int, np.ndarray], Any]] = {
        "as it is": lambda _, frame: frame,
        "lamp": lambda _, frame: (frame * lamp).clip(0, 255),
        "knocked": lambda _, frame: np.roll(frame, 20, 1),
        "dusk": lambda number, frame: frame * (1 - 0.8 * number / len(frames)),
    }
    changed = [change(*each).astype(np.uint8) for change in parts.values() for each in enumerate(frames)]
    write_video(work / "changes.mp4", np.stack(changed))
    rows = rows_of(work / "changes.mp4", work)
    for place, part in enumerate(parts):
        own = {
            place * len(frames) + n: np.roll(each, 20 * (part == "knocked"), 1) for n, each in truths.items()
        }
        report("cameras", f"sbi-caviar1, {part}", "J", j_of(rows, own))


def full_hd(work: Path, minutes: int = 2) -> Path:
    """Writes the room's video enlarged, with grain, and played to and fro. Longer ones repeat its two minutes."""
    if (path := work / f"full-hd-{minutes}.mp4").exists():
        return path
    if minutes > 2:
        ffmpeg("-stream_loop", minutes // 2 - 1, "-i", full_hd(work), "-c", "copy", path)
        return path
    return recording(path, 3000, 1920, 1080)


def ffmpeg(*words: object) -> None:
    subprocess.run(["ffmpeg", "-v", "error", "-y", *map(str, words)], check=True)


def beside_earlier(videos: Path, work: Path) -> None:
    ours = segment(videos, work / videos.stem)
    report("cameras", videos.stem, "s", ours_s := ours.pop("wall_s"), **ours)
    if EARLIER:
        shutil.rmtree(work / "earlier", ignore_errors=True)
        seconds, _ = measured("-m", "gwm", "segment", videos, work / "earlier", checkout=EARLIER)
        report(
            "cameras",
            videos.stem,
            "times the earlier version's time",
            ours_s / seconds,
            at_most=MAX_RATIO_TO_EARLIER,
        )


def moving(work: Path) -> None:
    """Measures the full method on the first five training videos of DAVIS."""
    (folder := work / "videos/five-of-davis").mkdir(parents=True, exist_ok=True)
    for video in sorted((DATA / "DAVIS2016-train/videos").iterdir())[:5]:
        shutil.copy(video, folder)
    beside_earlier(folder, work)


def speed(work: Path) -> None:
    beside_earlier(LONG / "highway.mp4", work)
    video, began = full_hd(work), time.perf_counter()
    subprocess.run(["dvr-scan", "-so", "-i", video], check=True, capture_output=True)
    theirs, ours = time.perf_counter() - began, segment(video, work / "timed")
    report("cameras", "2 min of Full HD", "times DVR-Scan's time", ours["wall_s"] / theirs, at_most=1, **ours)


def clips(work: Path) -> None:
    """Measures 400 seconds at 10 frames a second, as one file and as 40."""
    (folder := work / "clips").mkdir(exist_ok=True)
    encoding = "-t", 400, "-r", 10, "-g", 50, "-sc_threshold", 0, "-preset", "veryfast", "-an"
    ffmpeg("-stream_loop", 4, "-i", LONG / "room-people.mp4", *encoding, work / "whole.mp4")
    ffmpeg(
        "-i",
        work / "whole.mp4",
        "-c",
        "copy",
        "-f",
        "segment",
        "-segment_time",
        10,
        "-reset_timestamps",
        1,
        folder / "%02d.mp4",
    )
    whole, cut = segment(work / "whole.mp4", work / "whole"), segment(folder, work / "cut")
    report(
        "cameras", "40 clips", "times the time of one file", cut["wall_s"] / whole["wall_s"], at_most=2, **cut
    )


def hour(work: Path) -> None:
    for minutes in (6, 60):
        ours = segment(full_hd(work, minutes), work / f"timed-{minutes}")
        report(
            "cameras", f"{minutes} min of Full HD", "frames a second", 1500 * minutes / ours["wall_s"], **ours
        )


PARTS = {each.__name__: each for each in (quality, model, empty, changes, speed, clips, hour, moving)}

if __name__ == "__main__":
    for chosen in sys.argv[2:] or PARTS:
        PARTS[chosen](Path(sys.argv[1]).absolute())
