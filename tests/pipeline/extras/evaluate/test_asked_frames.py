"""Scores cover the frames that `gwm segment` was asked for. Those that failed are misses."""

import json
import shutil
from pathlib import Path

import cv2
import numpy as np
import pyarrow.parquet as pq
import pytest

from gwm.cli.main import main
from gwm.common.errors import DONE, PARTIAL, GwmError
from gwm.extras.demo.scenes import write_video
from tests.helpers.annotated_images import write
from tests.helpers.scored_objects import scored
from tests.helpers.white_objects import SCENERY, SIZE, segment

pytestmark = [
    pytest.mark.usefixtures("seen"),
    pytest.mark.filterwarnings("ignore:__array__:DeprecationWarning"),
]

BOXES = [(2 * number, 10, 30, 30) for number in range(16)]
FOLDER = "truth/JPEGImages/480p"


@pytest.fixture(autouse=True)
def _pond(seen, monkeypatch):
    """Writes a moving square as a folder and as a video at 10 fps, with true masks, boxes and tracks."""
    monkeypatch.setenv("MLFLOW_TRACKING_URI", "none")
    masks = [cv2.rectangle(np.zeros(SIZE, np.uint8), box, 255, -1) for box in BOXES]
    frames = [np.maximum(SCENERY, mask[..., None]) for mask in masks]
    names = [f"pond/{number:05d}.png" for number in range(len(BOXES))]
    write(Path(FOLDER), dict(zip(names, frames, strict=True)))
    write(Path("truth/Annotations/480p"), dict(zip(names, masks, strict=True)))
    write_video(Path("pond.mp4"), np.stack(frames), fps=10)
    coco = {
        "images": [{"id": name, "file_name": name} for name in names],
        "annotations": [{"image_id": name, "bbox": box} for name, box in zip(names, BOXES, strict=True)],
    }
    lines = [
        f"{frame},1,{x + 1},{y + 1},{width},{height}\n"
        for frame, (x, y, width, height) in enumerate(BOXES, 1)
    ]
    write(Path(), {"boxes.json": json.dumps(coco), "tracks/pond.txt": "".join(lines)})


def frames_found(truth="truth", **options):
    """Scores the masks, and returns for each scored frame whether its object was found."""
    scored("masks", Path(truth), **options)
    return {
        int(row["frame"]): row["j"] > 0.9 for row in pq.read_table("masks-scores/scores.parquet").to_pylist()
    }


@pytest.mark.parametrize(
    ("images", "options", "asked"),
    [
        (FOLDER, ["decode.stride=3", "frames=true"], [0, 3, 6, 9, 12, 15]),
        ("pond.mp4", ["decode.fps=4"], [0, 3, 5, 8, 10, 13, 15]),
        ("pond.mp4", ["decode.start_s=0.5", "decode.end_s=1"], [5, 6, 7, 8, 9]),
        ("clips.csv", [], [2, 3, 4, 5, 10, 11]),
        ("frames.csv", ["decode.stride=2"], [3, 5, 7]),
    ],
)
def test_masks_boxes_and_tracks_are_scored_on_the_frames_that_were_asked_for(images, options, asked):
    Path("clips.csv").write_text("url,start,end\npond.mp4,0.2,0.5\npond.mp4,0.4,0.6\npond.mp4,1,1.2\n")
    Path("frames.csv").write_text("url,start_frame,end_frame\npond.mp4,3,9\n")
    assert segment(*options, "write_objects=true", "tracks.min_length_s=0", images=images) == DONE
    assert frames_found() == {number: True for number in asked if 0 < number < 15}
    num_skipped = len(BOXES) - len(asked)
    boxes = scored("masks", Path("boxes.json"))
    assert (boxes["images"], boxes["skipped_frames"], boxes["recall"]) == (len(asked), num_skipped, 1)
    tracks = scored("masks", Path("tracks"))
    assert tracks["skipped_frames"] == num_skipped
    assert tracks["det_a"] > 0.9


def test_failed_frames_lost_shards_and_videos_without_masks_remain_misses():
    Path(FOLDER, "pond/00004.png").write_bytes(b"broken")
    options = "decode.frame_rate=24", "decode.fps=12", "chunk_images=2", "frames=true"
    assert segment(*options, images=FOLDER) == PARTIAL
    for shard in Path("masks/shards").iterdir():
        if 8 in pq.read_table(shard)["frame_index"].to_pylist():
            shard.unlink()
    assert frames_found() == {2: True, 4: False, 6: True, 8: False, 10: False, 12: True, 14: True}
    for kind in ("JPEGImages", "Annotations"):
        shutil.copytree(f"truth/{kind}/480p/pond", f"truth/{kind}/480p/lake")
    assert scored("masks", Path("truth"))["sequences"]["lake"] == 0


def test_a_truth_of_only_the_selected_frames_is_paired_with_these():
    assert segment("decode.stride=3", images="pond.mp4") == DONE
    assert main(["export", "masks", "corrected", "format=davis"]) == DONE
    Path("pond.mp4").unlink()
    assert frames_found("corrected") == dict.fromkeys([3, 6, 9, 12], True)


@pytest.mark.parametrize("truth", ["truth", "pond.txt"])
def test_a_truth_whose_frames_were_all_skipped_is_refused(truth):
    Path("pond.txt").write_text("2,1,3,11,30,30\n")
    assert segment("decode.stride=15", "write_objects=true", images="pond.mp4") == DONE
    with pytest.raises(GwmError, match=r"none of the labelled frames, .* by decode\.stride"):
        scored("masks", Path(truth))
