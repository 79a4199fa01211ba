from pathlib import Path

import cv2
import numpy as np

from gwm.formats.dataset import Dataset
from gwm.formats.rle import decode_mask


def fill(folder, make_video):
    make_video("clips/v.mp4", num_frames=10)
    for name in ("photos/a.jpg", "photos/b.jpg", "photos/deep/c.png"):
        path = folder / "videos" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        cv2.imwrite(str(path), np.random.default_rng(len(name)).integers(0, 255, (30, 40, 3), np.uint8))
    (folder / "videos" / "photos" / "bad.jpg").write_bytes(b"bad")
    (folder / "videos" / "text.mp4").write_text("no video")


def test_every_image_and_frame_is_a_row_and_failures_are_written_down(segment_stages, make_video, tmp_path):
    fill(tmp_path, make_video)
    config = segment_stages.config()
    outcomes = segment_stages.run(config)
    assert sorted(outcome.status for outcome in outcomes) == ["done", "done", "done", "quarantined"]
    masks = segment_stages.masks(config)
    assert {key for key in masks if key[1] is None} == {
        ("photos/a.jpg", None),
        ("photos/b.jpg", None),
        ("photos/bad.jpg", None),
        ("photos/deep/c.png", None),
    }
    assert {frame for source, frame in masks if source == "clips/v.mp4"} == set(range(10))
    assert masks["photos/bad.jpg", None].error is not None
    (record,) = Dataset(url=config.output).quarantined()
    assert record["source"] == "text.mp4"
    assert record["stage"] == "plan_chunks"
    assert "Traceback" in record["traceback"]
    assert sum(outcome.num_errors for outcome in outcomes) == 1
    assert not list(Path(config.output).rglob("*.png"))
    segment_stages.run(segment_stages.config(output=str(tmp_path / "to open"), write_files=True))
    pictures = {path.stem: path for path in (tmp_path / "to open").rglob("*.png")}
    assert pictures.keys() == {"a", "b", "c.png"}  # none of the broken photograph, nor of frames
    row = masks["photos/a.jpg", None]
    drawn = cv2.imread(str(pictures["a"]), cv2.IMREAD_UNCHANGED)
    assert np.array_equal(drawn == 255, decode_mask(row.mask_rle, row.height_px, row.width_px))
    assert sum(outcome.entry.num_rows for outcome in outcomes) == 14


def test_a_second_run_writes_the_same_bytes(segment_stages, make_video, tmp_path):
    fill(tmp_path, make_video)
    one, two = segment_stages.config(), segment_stages.config(output=str(tmp_path / "again"))
    segment_stages.run(one)
    segment_stages.run(two)
    shards = [sorted(Dataset(url=config.output).shards()) for config in (one, two)]
    read = [[Path(url).read_bytes() for url in urls] for urls in shards]
    assert read[0] == read[1]
