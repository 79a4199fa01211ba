"""Scores the tracks of whole commands by TrackEval, and compares them with a median background and ByteTrack.

    python infra/benchmarks/tracks.py WORK [scores] [flies] [mouse] [full_hd] [length]

WORK/NAME keeps each video's output. `scores` needs two packages, which ask for another build of OpenCV:
pip install --no-deps trackeval tabulate trackers supervision pydeprecate defusedxml
"""

import csv
import shutil
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pyarrow.parquet as pq
from common import DATA, LONG, frames_of, measured, recording, report, rounded

from gwm.formats.rle import decode_mask

TARGETS = {"tune": 55, "test": 48, "pets09-s2l1": 54, "flies-three": 35.1, "zebrafish-larvae": 42.3}
TARGETS |= {"tud-stadtmitte": 27.7, "tud-campus": 37.8}


def tracked(video: Path, work: Path) -> Path:
    measured("-m", "gwm", "segment", video, work / video.stem, "write_objects=true")
    return work / video.stem


def rows_of(output: Path) -> list[dict[str, Any]]:
    return [*pq.read_table(output / "shards").sort_by("frame_index").to_pylist()]


def classic(video: Path) -> Iterator[str]:
    """Returns MOTChallenge's lines from a median background, Otsu's threshold, components and ByteTrack."""
    frames = [*frames_of(video)]
    background = np.median(some := frames[:: max(1, len(frames) // 25)], 0).astype(np.uint8)

    def change(frame: np.ndarray) -> np.ndarray:
        return np.asarray(
            cv2.GaussianBlur(np.maximum.reduce(cv2.split(cv2.absdiff(frame, background))), (3, 3), 0)
        )

    level = 0.6 * cv2.threshold(np.vstack([*map(change, some)]), 0, 255, cv2.THRESH_OTSU)[0]
    tracker = import_module("trackers").ByteTrackTracker(
        frame_rate=cv2.VideoCapture(str(video)).get(cv2.CAP_PROP_FPS)
    )
    for number, frame in enumerate(frames, 1):
        mask = cv2.morphologyEx(
            (change(frame) > level).view(np.uint8), cv2.MORPH_CLOSE, np.ones((5, 5), np.uint8)
        )
        stats = cv2.connectedComponentsWithStats(mask)[2][1:]
        boxes = stats[stats[:, 4] > 3e-4 * mask.size, :4].astype(float)
        boxes[:, 2:] += boxes[:, :2]
        found = tracker.update(import_module("supervision").Detections(boxes, confidence=np.ones(len(boxes))))
        for (left, top, right, bottom), track in zip(found.xyxy, found.tracker_id, strict=True):
            if track >= 0:
                yield f"{number},{track + 1},{left + 1},{top + 1},{right - left},{bottom - top},1,-1,-1,-1\n"


def scored(video: Path, folder: Path) -> dict[str, float]:
    """Reads and scores FOLDER/NAME.txt with TrackEval."""
    trackeval, quiet = import_module("trackeval"), {"PRINT_CONFIG": False}
    dataset = trackeval.datasets.MotChallenge2DBox(
        {
            "GT_FOLDER": str(video.parent),
            "GT_LOC_FORMAT": "{gt_folder}/{seq}.txt",
            "TRACKERS_FOLDER": str(folder.parent),
            "TRACKERS_TO_EVAL": [folder.name],
            "TRACKER_SUB_FOLDER": "",
            "SKIP_SPLIT_FOL": True,
            "SEQ_INFO": {video.stem: int(cv2.VideoCapture(str(video)).get(cv2.CAP_PROP_FRAME_COUNT))},
            **quiet,
        }
    )
    data = dataset.get_preprocessed_seq_data(dataset.get_raw_seq_data(folder.name, video.stem), "pedestrian")
    return {
        "hota": round(100 * trackeval.metrics.HOTA().eval_sequence(data)["HOTA"].mean(), 1),
        "idf1": round(100 * trackeval.metrics.Identity(quiet).eval_sequence(data)["IDF1"], 1),
        "objects": data["num_tracker_ids"],
        "true_objects": data["num_gt_ids"],
    }


def scores(work: Path) -> None:
    (work / "classic").mkdir(exist_ok=True)
    for part in ("tune", "test"):
        both = []
        for video in sorted((DATA / "tracks" / part).glob("*.mp4")):
            measured("-m", "gwm", "export", tracked(video, work), work / "mot", "format=mot")
            if not (file := work / "classic" / f"{video.stem}.txt").exists():
                file.write_text("".join(classic(video)))
            ours, theirs = scored(video, work / "mot"), scored(video, work / "classic")
            both.append((ours.pop("hota"), theirs["hota"]))
            ours |= {f"classic_{name}": theirs[name] for name in ("hota", "idf1", "objects")}
            report("tracks", video.stem, "HOTA", both[-1][0], at_least=TARGETS.get(video.stem), **ours)
        mean, classic_mean = np.mean(both, 0)
        report(
            "tracks", part, "mean HOTA", mean, at_least=TARGETS[part], **rounded(classic_hota=classic_mean)
        )


def flies(work: Path) -> None:
    """Scores the flies by their true thorax positions. The two tracks that contain most of these count as theirs."""
    rows, holders = rows_of(tracked(LONG / "flies.mp4", work)), defaultdict[int, dict[str, int]](dict)
    with (LONG / "flies.csv").open() as file:
        for fly in csv.DictReader(file):
            row, place = (
                rows[int(fly["frame_index"])],
                tuple(round(float(fly[f"thorax_{axis}"])) for axis in "yx"),
            )
            for number, rle in zip(row["object_ids"], row["objects_rle"], strict=True):
                if decode_mask(rle, row["height_px"], row["width_px"])[place]:
                    holders[row["frame_index"]][fly["animal"]] = number
    pairs = Counter((each["1"], each["2"]) for each in holders.values() if len({*each.values()}) == 2)
    share = 100 * max(pairs.values(), default=0) / len(rows)
    report("tracks", "flies", "% of frames with each in its own track", share, at_least=99)


def mouse(work: Path) -> None:
    found = [row for row in rows_of(tracked(LONG / "mouse-arena.mp4", work)) if row["area_fraction"]]
    numbers = Counter(number for row in found for number in row["object_ids"])
    share = 100 * max(numbers.values()) / len(found)
    report(
        "tracks", "mouse-arena", "% of its frames under one number", share, at_least=99, objects=len(numbers)
    )


def timed(video: Path, *, objects: bool) -> tuple[float, float]:
    shutil.rmtree(output := video.with_name("timed"), ignore_errors=True)
    return measured("-m", "gwm", "segment", video, output, f"write_objects={objects}")


def full_hd(work: Path) -> None:
    video = recording(work / "full-hd.mp4", 3000, 1920, 1080)
    without_s, with_s = (timed(video, objects=each)[0] for each in (False, True))
    details = rounded(without_s=without_s, with_s=with_s)
    report(
        "tracks",
        "two minutes of Full HD",
        "times as long with tracks",
        with_s / without_s,
        at_most=1.6,
        **details,
    )


def length(work: Path) -> None:
    runs = [timed(recording(work / f"frames-{n}.mp4", n, 384, 216), objects=True) for n in (1400, 14000)]
    for name, most, short, long in zip(("seconds", "peak MiB"), (11, 1.3), *runs, strict=True):
        details = rounded(short=short, long=long)
        report("tracks", "ten times the frames", f"times the {name}", long / short, at_most=most, **details)


PARTS: dict[str, Callable[[Path], None]] = {
    each.__name__: each for each in (scores, flies, mouse, full_hd, length)
}

if __name__ == "__main__":
    if len(sys.argv) < 2 or {*sys.argv[2:]} - PARTS.keys():
        raise SystemExit(__doc__)
    Path(sys.argv[1]).mkdir(parents=True, exist_ok=True)
    for chosen in sys.argv[2:] or PARTS:
        PARTS[chosen](Path(sys.argv[1]))
