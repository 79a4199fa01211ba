"""Sets gwm's linker beside those of the library `trackers`, on the detections of one `gwm distill` for each video.

    python infra/benchmarks/linkers.py WORK [VIDEO ...]

WORK keeps the detectors and their objects, and an interrupted run goes on. It needs the packages that tracks.py names.
The crossing is scored if GWM_CROSSING names its folder.
"""

import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import cv2
import numpy as np
import pyarrow.parquet as pq
from common import DATA, report
from quality import gwm
from tracked_videos import CROSSING, ignored_rectangles, outside

from gwm_model.postprocessing.boxes import ious

PEERS = ("ByteTrackTracker", "OCSORTTracker", "BoTSORTTracker")
VIDEOS = {video.stem: video for video in (CROSSING, *sorted(DATA.glob("tracks/*/*.mp4"))) if video.exists()}


def hota(truth: np.ndarray, found: np.ndarray) -> tuple[float, int]:
    """Returns TrackEval's HOTA in per cent and the number of found tracks, given the rows of two MOTChallenge files."""
    frames = range(1, int(truth[:, 0].max()) + 1)
    ids = []
    boxes = []
    for rows in (truth, found):
        _, numbers = np.unique(rows[:, 1], return_inverse=True)
        corners = np.hstack([rows[:, 2:4], rows[:, 2:4] + rows[:, 4:6]])
        ids.append([numbers[rows[:, 0] == frame] for frame in frames])
        boxes.append([corners[rows[:, 0] == frame] for frame in frames])
    num_tracks = len(np.unique(found[:, 1]))
    sequence = {
        "gt_ids": ids[0],
        "tracker_ids": ids[1],
        "similarity_scores": [*map(ious, *boxes)],
        "num_gt_dets": len(truth),
        "num_tracker_dets": len(found),
        "num_gt_ids": len(np.unique(truth[:, 1])),
        "num_tracker_ids": num_tracks,
    }
    scores = import_module("trackeval").metrics.HOTA().eval_sequence(sequence)
    return 100 * float(scores["HOTA"].mean()), num_tracks


def linked_by(peer: str, objects: Path, rate: float) -> Iterator[tuple[float, ...]]:
    """Yields MOTChallenge's rows from a peer, which gets all objects of an output, also those without a track."""
    tracker = getattr(import_module("trackers"), peer)(frame_rate=rate)
    for row in pq.read_table(objects / "shards").sort_by("frame_index").to_pylist():
        boxes = np.reshape(row["object_boxes"], (-1, 4)) + np.array([0.0, 0.0, 1.0, 1.0])
        # The peers' thresholds expect a YOLO's confidences, which are higher than gwm's calibrated ones.
        confidences = (1 + np.array(row["object_confidences"])) / 2
        detections = import_module("supervision").Detections(
            boxes, confidence=confidences, class_id=np.zeros(len(boxes), int)
        )
        tracked = tracker.update(detections)
        track_ids = () if tracked.tracker_id is None else tracked.tracker_id
        for (left, top, right, bottom), track_id in zip(tracked.xyxy, track_ids, strict=False):
            if track_id >= 0:
                yield row["frame_index"] + 1, track_id, left + 1, top + 1, right - left, bottom - top


def compare(video: Path, folder: Path) -> None:
    """Reports the HOTA and the number of tracks of each linker."""
    if not (folder / "detector/segmenter.json").exists():
        gwm("distill", video, folder / "detector")
    options = f"model={folder / 'detector'}", "write_objects=true", "write_files=false"
    gwm("segment", video, folder / "objects", *options)
    gwm("export", folder / "objects", folder / "mot", "format=mot")
    rate = cv2.VideoCapture(str(video)).get(cv2.CAP_PROP_FPS)
    results = {"gwm": np.loadtxt(folder / "mot" / f"{video.stem}.txt", delimiter=",")}
    results |= {peer: np.array([*linked_by(peer, folder / "objects", rate)]) for peer in PEERS}
    ignored = ignored_rectangles(video)
    truth = outside(np.loadtxt(video.with_suffix(".txt"), delimiter=","), ignored)
    for linker, rows in results.items():
        score, num_tracks = hota(truth, outside(rows, ignored))
        report(video.stem, linker, "HOTA", score, tracks=num_tracks, true_objects=len(np.unique(truth[:, 1])))


if __name__ == "__main__":
    if len(sys.argv) < 2 or {*sys.argv[2:]} - VIDEOS.keys():
        raise SystemExit(__doc__)
    for name in sys.argv[2:] or VIDEOS:
        compare(VIDEOS[name], Path(sys.argv[1], name))
