"""Measures the HOTA of the instance head's tracks, and whether frames get the same objects as still images.

python infra/benchmarks/head_on_videos.py hota WORK MODEL_OF_PEOPLE [OPTION ...]
python infra/benchmarks/head_on_videos.py stills WORK MODEL_OF_PIGS [OPTION ...]

WORK/cache keeps the features, so another model or option takes little time.
"""

import shutil
import sys
from itertools import islice
from pathlib import Path

import cv2
import numpy as np
import pyarrow.parquet as pq
from common import DATA, frames_of, report
from quality import cache_calls, features_of, gwm

from gwm.formats.dataset import Dataset
from gwm_model.networks.backbone import Backbone
from gwm_model.postprocessing.boxes import ious

OBJECTS = "write_objects=true", "write_files=false", "report.num_samples=0", "refine.crop_refinement=false"
"""Crop refinement changes only the foreground mask."""
STRIDE = 150


def hota(work: Path, *options: str) -> None:
    gwm("segment", DATA / "tracks/test/*.mp4", work / "tracks", *OBJECTS, *options)
    gwm("evaluate", work / "tracks", DATA / "tracks/test", f"output={work}/scores")
    scores = 100 * pq.read_table(work / "scores/scores.parquet")["hota"].to_numpy()
    report("head on videos", "TUD", "mean HOTA", scores.mean(), at_least=53, each=scores.round(1))


def boxes_in(output: Path) -> list[np.ndarray]:
    table = pq.read_table(output / "shards").sort_by([("source", "ascending"), ("frame_index", "ascending")])
    return [np.add(np.reshape(own, (-1, 4)), [0, 0, 1, 1]) for own in table["object_boxes"].to_pylist()]


def stills(work: Path, *options: str) -> None:
    """Compares the objects of frames with those of FFmpeg's PNGs of them, whose colours differ a little from gwm's."""
    videos = DATA / "fields/pigs/videos"
    (work / "pngs").mkdir(parents=True, exist_ok=True)
    for video in videos.iterdir():
        for number, frame in enumerate(islice(frames_of(video), 0, None, STRIDE)):
            cv2.imwrite(f"{work}/pngs/{video.stem}-{number:03d}.png", frame[..., ::-1])
    gwm("segment", videos, work / "frames", f"decode.stride={STRIDE}", *OBJECTS, *options)
    tiles = Dataset.read(f"{work}/frames", kind="masks").record.number("tiles") or 1
    gwm("segment", work / "pngs", work / "stills", "frames=false", *OBJECTS, *options, f"tiles={tiles}")
    pairs = zip(boxes_in(work / "frames"), boxes_in(work / "stills"), strict=True)
    is_matched = np.concatenate([(ious(*pair) >= 0.5).any(axis) for pair in pairs for axis in (0, 1)])
    share = 100 * is_matched.mean()
    report(
        "head on videos",
        "pigs",
        "% of objects that match",
        share,
        at_least=90,
        of=len(is_matched),
        tiles=tiles,
    )


if __name__ == "__main__":
    PARTS = {"hota": hota, "stills": stills}
    if len(sys.argv) < 4 or sys.argv[1] not in PARTS:
        raise SystemExit(__doc__)
    cache_calls(Backbone, "forward", Path(sys.argv[2], "cache"), features_of)
    shutil.rmtree(folder := Path(sys.argv[2], sys.argv[1]), ignore_errors=True)
    PARTS[sys.argv[1]](folder, f"model={sys.argv[3]}", *sys.argv[4:])
