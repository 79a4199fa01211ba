"""Which rows of a dataset are shown, and what their pictures are: no Ray."""

from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest

from gwm.config import DecodeLimits
from gwm.formats.dataset import Dataset, unit_id
from gwm.formats.manifest import ShardEntry
from gwm.formats.masks import MaskRow, mask_table
from gwm.formats.originals import Inputs
from gwm.formats.rle import encode_mask
from gwm.report.draw import DrawSample
from gwm.report.masks import _empty_masks
from gwm.report.page import Sample
from gwm.report.samples import (
    chosen_masks,
    images_without_mask,
    mask_to_draw,
    quarantined_units,
)
from gwm_model.images import decode_image
from tests.helpers.written_masks import SIZE, Masks, row_of

LIMITS = DecodeLimits()


def mask_row(source: str, frame_index: int | None, quality: float = 0.9) -> MaskRow:
    rle = encode_mask(np.eye(4, dtype=bool))
    return MaskRow(
        source=source, frame_index=frame_index, height_px=4, width_px=4, mask_rle=rle, quality=quality
    )


def test_samples_are_spread_evenly_with_the_most_doubtful_masks_and_only_their_shards_are_read(
    tmp_path: Path,
) -> None:
    """Of 100 frames of one video in shards of 10, and one shard of 50 images, two of them doubtful."""
    dataset = Dataset(url=str(tmp_path / "masks"))
    assert chosen_masks(dataset, 5) == []
    shards = {f"v{n}": [mask_row("v.mp4", 10 * n + i) for i in range(10)] for n in range(10)}
    shards["images"] = [mask_row(f"{i:02d}.jpg", None, 0.1 if i in (7, 31) else 0.9) for i in range(50)]
    for unit, rows in shards.items():
        dataset.write_shard(unit, mask_table(rows, source=rows[0].source, segments=False))
    rows = chosen_masks(dataset, 30)
    assert {(row.frame_index or 0) // 10 for row in rows if row.source == "v.mp4"} == set(range(10))
    images = [row.source for row in rows if row.source != "v.mp4"]
    assert images[::2] == ["05.jpg", "15.jpg", "25.jpg", "35.jpg", "45.jpg"]
    assert [images[1], images[7]] == ["07.jpg", "31.jpg"]
    assert len({(row.source, row.frame_index) for row in rows}) == 30
    assert len(chosen_masks(dataset, 15)) == 15
    assert len(chosen_masks(dataset, 1000)) == 150
    (row,) = chosen_masks(dataset, 1)
    for url in dataset.shards():
        if not url.endswith("/v2.parquet"):
            Path(url).unlink()
    assert chosen_masks(dataset, 1) == [row]


@pytest.fixture
def masks(segment_stages: Any, make_video: Any, make_frame_folder: Any, tmp_path: Path) -> Any:
    """Masks of a video, a folder of frames, an image and a broken one."""
    make_video("clips/v.mp4", num_frames=9)
    make_frame_folder("folder", num_frames=3)
    cv2.imwrite(str(tmp_path / "videos/big.png"), np.full((600, 1200, 3), (200, 40, 40), np.uint8))
    (tmp_path / "videos/bad.jpg").write_bytes(b"bad")
    config = segment_stages.config(write_segments=True, write_objects=True)
    segment_stages.run(config)
    return config


def drawn(config: Any, flow: str | None = None) -> dict[str, Sample]:
    """All samples of a mask dataset with their pictures, by title."""
    inputs = Inputs(config.images, LIMITS)
    planned = [mask_to_draw(row, inputs) for row in chosen_masks(Dataset(url=config.output), 100)]
    return {sample.title: sample for one in planned for sample in DrawSample(LIMITS, flow).work(one)}


def test_images_are_read_again_and_shown_with_what_was_made_of_them(masks: Any) -> None:
    samples = drawn(masks)
    assert len(samples) == 14
    shown = {title: decode_image(data) for title, data in samples["big.png"].pictures.items() if data}
    assert [title for title in shown if title != "objects"] == ["image", "regions", "mask"]
    assert {picture.shape for picture in shown.values()} == {(240, 480, 3)}
    assert np.abs(shown["image"].reshape(-1, 3).mean(0) - (40, 40, 200)).max() < 3
    frame = decode_image(samples["clips/v.mp4, frame 7"].pictures["image"] or b"").astype(float)
    capture = cv2.VideoCapture(str(Path(masks.images, "clips/v.mp4")))
    distances = [np.abs(frame - capture.read()[1][..., ::-1]).mean() for _ in range(9)]
    assert int(np.argmin(distances)) == 7
    assert "is not an image" in samples["bad.jpg"].note
    Path(masks.images, "big.png").unlink()
    gone = drawn(masks)["big.png"]
    assert gone.pictures == {}
    assert "there is no" in gone.note


def test_flow_is_shown_where_there_is_one(masks: Any, stages: Any, tmp_path: Path) -> None:
    flow = stages.config(videos=str(Path(masks.images, "clips")), output=str(tmp_path / "flow"))
    stages.run(flow)
    frames = {title: sample for title, sample in drawn(masks, flow.output).items() if "v.mp4" in title}
    has_flow = {sample.frame_index: sample.pictures["flow"] is not None for sample in frames.values()}
    assert has_flow == {index: index < 8 for index in range(9)}


def test_what_has_no_mask_is_listed_with_the_reason(masks: Any) -> None:
    dataset = Dataset(url=masks.output)
    whole, damaged = sorted(map(unit_id, "uv"))
    entry = ShardEntry(unit=whole, source="x.mp4")
    dataset.quarantine(entry, stage="plan_chunks", reason="it has no frame")
    Path(dataset.quarantine_url(damaged)).write_text("[]")
    first, second = quarantined_units(dataset)
    assert (first.source, first.stage, first.reason) == ("x.mp4", "plan_chunks", "it has no frame")
    assert "damaged" in second.reason
    (broken,) = images_without_mask(dataset)
    assert broken.source == "bad.jpg"
    assert "is not an image" in broken.reason


def test_empty_masks_are_counted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    empty, full = np.zeros(SIZE, bool), np.ones(SIZE, bool)
    shards = [[row_of(f"{name}.png", empty), row_of(f"{name}.jpg", full)] for name in "ab"]
    dataset = Dataset.read(f"{Masks(tmp_path, *shards).folder}/masks", kind="masks")
    assert _empty_masks(dataset, dataset.entries()) == {"with an empty mask": "2"}
    for module in ("gwm.masks.quality", "gwm.report.masks"):
        monkeypatch.setattr(f"{module}.MAX_SHARDS", 1)
    assert _empty_masks(dataset, dataset.entries()) == {"with an empty mask": "1 in a sample of 2"}


def test_images_of_a_list_are_found(tmp_path: Path) -> None:
    """A list names images by any path; a row has the list's name for it."""
    for name in ("big.png", "v.mp4"):
        (tmp_path / name).write_bytes(b"x")
    (tmp_path / "list.txt").write_text(f"big.png\n{tmp_path}/v.mp4\n")
    inputs = Inputs(str(tmp_path / "list.txt"), LIMITS)
    assert inputs.frame_list([mask_row("big.png", None)]).urls == (f"{tmp_path}/big.png",)
    absolute = f"{tmp_path}/v.mp4"
    assert inputs.frame_list([mask_row(absolute.lstrip("/"), 4)]).urls == (absolute,)
