"""`gwm.read_flow` and `gwm.read_masks` give, on a real Ray, the rows that gwm's own readers give."""

import shutil
from pathlib import Path
from typing import Any

import cv2
import fsspec
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pycocotools import mask as coco

import gwm
from gwm.extras.demo.scenes import render_scene, write_video
from gwm.formats.dataset import Dataset, kind_of
from gwm.formats.flow_record import flow_column, has_flow_column
from tests.helpers.paths import TESTS

pytestmark = pytest.mark.usefixtures("ray_local")

RELEASED = sorted(record.parent for record in TESTS.glob("released/**/dataset.json"))
QUICK = ("released/fb2ae98/flow", "released/fb2ae98/masks", "released/b294a060/outputs/masks")


@pytest.fixture(autouse=True)
def _no_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """Some stored outputs have killed jobs of another machine, which would be watched for a minute."""
    monkeypatch.setattr("gwm.cli.unfinished.SILENT_AFTER_S", 0)


def released(kind: str) -> list[Any]:
    """The stored outputs of a kind that have shards. Most are for the slow tier."""
    outputs = [each for each in RELEASED if kind_of(str(each)) == kind and any(each.glob("shards/*.parquet"))]
    names = [each.relative_to(TESTS).as_posix() for each in outputs]
    return [pytest.param(name, marks=[] if name in QUICK else [pytest.mark.slow]) for name in names]


def assert_flow_is_the_frame_readers(url: str) -> None:
    flow = gwm.open_flow_dataset(url, allow_unfinished=True)
    reader = gwm.FrameReader(flow)
    rows = gwm.read_flow(url, allow_unfinished=True)
    by_frame = {(row["video"], row["frame_index"]): row for row in rows.take_all()}
    assert rows.count() == len(by_frame) == flow.num_frames
    for frame_id in range(flow.num_frames):
        expected = reader.read(frame_id)
        row = by_frame[flow.sources([frame_id])[0], reader.read_image(frame_id)[1]]
        np.testing.assert_array_equal(row["image"], expected.image, strict=True)
        np.testing.assert_array_equal(
            [row[flow_column(gap)] for gap in flow.gaps], expected.flow, strict=True
        )
        assert [row[has_flow_column(gap)] for gap in flow.gaps] == expected.has_flow.tolist()
        assert (row["flow_height_px"], row["flow_width_px"]) == expected.image.shape[:2]


def in_order(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return sorted(rows, key=lambda row: (row["source"], row["frame_index"] or 0, row["mask_rle"] or b""))


def decoded(rle: bytes, row: dict[str, Any]) -> Any:
    return coco.decode({"size": [row["height_px"], row["width_px"]], "counts": rle}) > 0


def assert_masks_are_the_shards(url: str) -> None:
    output = Dataset.read(url, kind="masks")
    expected = in_order(
        [row for entry in output.entries() for row in output.read_shard(entry.unit).to_pylist()]
    )
    rows = gwm.read_masks(url, allow_unfinished=True)
    assert rows.count() == len(expected)
    tables = rows.iter_batches(batch_format="pyarrow")
    assert in_order([row for table in tables for row in table.to_pylist()]) == expected

    with_arrays = gwm.read_masks(url, arrays=True, allow_unfinished=True).take_all()
    for row, stored in zip(in_order(with_arrays), expected, strict=True):
        if stored["mask_rle"] is None:
            assert row["mask"].size == 0
            continue
        np.testing.assert_array_equal(row["mask"], decoded(stored["mask_rle"], stored), strict=True)
        for number, rle in enumerate(stored.get("objects_rle") or (), 1):
            np.testing.assert_array_equal(row["object_map"] == number, decoded(rle, stored))


@pytest.mark.parametrize("name", released("flow"))
def test_flow_of_every_release(name: str) -> None:
    assert_flow_is_the_frame_readers(str(TESTS / name))


@pytest.mark.parametrize("name", released("masks"))
def test_masks_of_every_release(name: str) -> None:
    assert_masks_are_the_shards(str(TESTS / name))


@pytest.fixture(scope="module")
def made(tiny_model: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with `inputs`, which are a video, two images and a broken one, and with their `masks`."""
    folder = tmp_path_factory.mktemp("made")
    (folder / "inputs").mkdir()
    write_video(folder / "inputs/video.mp4", render_scene(0, num_frames=10, height_px=48, width_px=64).frames)
    for name, height_px in (("wide", 40), ("tall", 90)):
        image = render_scene(height_px, num_frames=1, height_px=height_px, width_px=64).frames[0]
        cv2.imwrite(str(folder / f"inputs/{name}.png"), image[..., ::-1])
    (folder / "inputs/broken.jpg").write_bytes(b"\xff\xd8 no image")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("gwm.engine.run.uses_ray", lambda *_: False)
        plain: dict[str, Any] = {
            "refine": {"method": "none"},
            "report": {"num_samples": 0},
            "fast_path": False,
        }
        gwm.segment(folder / "inputs", folder / "masks", model=tiny_model, chunk_images=4, **plain)
    return folder


def test_outputs_in_a_bucket(s3: Any, rendered_flow: str, made: Path) -> None:
    bucket = fsspec.filesystem("s3")
    bucket.put(f"{rendered_flow}/", f"{s3.url}/flow/", recursive=True)
    bucket.put(f"{made}/", f"{s3.url}/", recursive=True)
    assert_flow_is_the_frame_readers(f"{s3.url}/flow")
    assert_masks_are_the_shards(f"{s3.url}/masks")
    rows = gwm.read_masks(f"{s3.url}/masks", columns=["source"], images=f"{s3.url}/inputs").take_all()
    assert sum(row["image"].size > 0 for row in rows) == 12


def test_flow_at_one_size_is_in_pixels_of_that_size(rendered_flow: str) -> None:
    def only_batch(size: tuple[int, int] | None) -> dict[str, Any]:
        rows = gwm.read_flow(rendered_flow, size=size, columns=["image", "flow_m1"])
        return dict(rows.take_batch(100))

    stored, resized = only_batch(None), only_batch((32, 24))
    assert {name: each.shape for name, each in resized.items()} == {
        "image": (20, 32, 24, 3),
        "flow_m1": (20, 2, 32, 24),
    }
    mean_px = stored["flow_m1"].mean((0, 2, 3))
    assert resized["flow_m1"].mean((0, 2, 3)) == pytest.approx(mean_px * [24 / 96, 32 / 64], rel=1e-3)


def test_only_the_chosen_columns_are_read(rendered_flow: str, tmp_path: Path) -> None:
    flow = Path(shutil.copytree(rendered_flow, tmp_path / "flow"))
    for shard in flow.glob("shards/*"):
        group = pq.read_metadata(shard).row_group(0)
        (pages,) = (each for each in map(group.column, range(6)) if each.path_in_schema.startswith("flow_p1"))
        with shard.open("r+b") as file:
            file.seek(pages.data_page_offset)
            file.write(bytes(pages.total_compressed_size))
    assert len(gwm.read_flow(flow, columns=["image", "flow_m1"]).take_all()) == 20
    with pytest.raises(gwm.GwmError, match="is damaged: gwm verify --repair"):
        gwm.read_flow(flow).take_all()


def test_masks_come_with_their_own_images_and_frames(made: Path) -> None:
    rows = in_order(gwm.read_masks(made / "masks", arrays=True, images=True).take_all())
    broken, tall, *frames, wide = rows
    assert (broken["image"].size, broken["mask"].size, bool(broken["error"])) == (0, 0, True)
    for row in (tall, wide):
        np.testing.assert_array_equal(
            row["image"], cv2.imread(str(made / "inputs" / row["source"]))[..., ::-1]
        )
    rendered = render_scene(0, num_frames=10, height_px=48, width_px=64).frames.astype(int)
    nearest = [np.abs(rendered - row["image"]).mean((1, 2, 3)).argmin() for row in frames]
    assert nearest == [row["frame_index"] for row in frames] == [*range(10)]
    assert all(row["image"].shape[:2] == row["mask"].shape for row in rows)


def test_masks_and_images_of_one_size_come_as_tensors(made: Path) -> None:
    rows = gwm.read_masks(made / "masks", columns=["quality"], arrays=True, images=True, size=(24, 32))
    (batch,) = rows.iter_torch_batches(batch_size=16)
    assert (batch["mask"].shape, batch["image"].shape) == ((13, 24, 32), (13, 24, 32, 3))
    assert batch["image"].flatten(1).any(1).sum() == 12  # the broken one is black


def test_a_changed_input_is_never_paired_with_its_old_mask(
    made: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    moved = Path(shutil.copytree(made / "inputs", tmp_path / "inputs"))
    cv2.imwrite(str(moved / "wide.png"), np.zeros((40, 64, 3), np.uint8))
    (moved / "video.mp4").unlink()
    rows = gwm.read_masks(made / "masks", images=moved).take_all()
    assert {row["source"] for row in rows if row["image"].size} == {"tall.png"}
    errors = {row["source"]: row["error"] for row in rows}
    assert errors["wide.png"] == "the input was changed since"
    assert errors["video.mp4"] == "the input was deleted or moved since"
    assert "such as wide.png, was changed since, so those rows have no image" in capfd.readouterr().err
    with pytest.raises(gwm.GwmError, match="give their path as images"):
        gwm.read_masks(made / "masks", images=tmp_path / "nowhere")


def test_files_of_others_are_no_rows(made: Path, tmp_path: Path) -> None:
    masks = Path(shutil.copytree(made / "masks", tmp_path / "masks"))
    shutil.rmtree(masks / "ledger")
    pq.write_table(pa.table({"source": ["mine"]}), masks / "shards/mine.parquet")
    assert len(gwm.read_masks(masks).take_all()) == 13


def test_an_unfinished_job_is_read_on_request(capfd: pytest.CaptureFixture[str]) -> None:
    assert gwm.read_flow(TESTS / "released/557ec1a1/jobs/killed", allow_unfinished=True).count()
    assert "is unfinished, because gwm prepare" in capfd.readouterr().err


def test_mistakes_get_a_sentence_at_once(made: Path, rendered_flow: str) -> None:
    with pytest.raises(gwm.GwmError, match="has no column flow: choose among video, frame_index"):
        gwm.read_flow(rendered_flow, columns=["flow"])
    with pytest.raises(gwm.GwmError, match="size must be a height and a width"):
        gwm.read_flow(rendered_flow, size=(0, 5))
    with pytest.raises(gwm.GwmError, match="columns must be a list of names"):
        gwm.read_masks(made / "masks", columns="source")
    with pytest.raises(gwm.GwmError, match="is a flow dataset; a masks dataset is needed"):
        gwm.read_masks(rendered_flow)
    with pytest.raises(gwm.GwmError, match="There is no optical flow in"):
        gwm.read_flow(made / "inputs")
