"""`write_embeddings=true` stores the mean feature of each image and of its mask."""

import pickle
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import cv2
import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch

import gwm
from gwm.common import torch_setup
from gwm.common.placement import SegmentPlacement, StagePlacement
from gwm.extras.demo.scenes import write_video
from gwm.formats.masks import mask_columns
from gwm.formats.rle import cell_coverage, encode_mask
from gwm.masks import mask_rows
from gwm.masks.job import stages_of
from gwm.masks.load_chunk import LoadChunk
from gwm.masks.segment_images import SegmentImages
from gwm_model import Prediction, load_segmenter, save_segmenter
from tests.helpers.exports import exported
from tests.helpers.pretended_gpu import pretended_gpu
from tests.helpers.released import LATEST
from tests.helpers.stages import pass_stages
from tests.helpers.tiny_segmenter import TINY, tiny_segmenter

SIZE = TINY.height_px, TINY.width_px
PATCH_PX = 16
PLAIN = {
    "write_files": False,
    "report": {"num_samples": 0},
    "tracking": {"uri": "none"},
    "precision": "float32",
}
Segment = Callable[..., pa.Table]


def picture(seed: int = 0) -> np.ndarray:
    """Patches of random colours, at the network's input size."""
    colours = np.random.default_rng(seed).integers(40, 220, (*np.floor_divide(SIZE, PATCH_PX), 3), np.uint8)
    return colours.repeat(PATCH_PX, 0).repeat(PATCH_PX, 1)


def cosine(first: Any, second: Any) -> float:
    return float(torch.cosine_similarity(torch.tensor(first).float(), torch.tensor(second).float(), 0))


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    save_segmenter(tiny_segmenter(), folder := tmp_path_factory.mktemp("embedding"))
    return folder


@pytest.fixture
def segment(model: Path, tmp_path: Path) -> Segment:
    """Segments the folder `in`, which has a.png, and returns the rows."""
    (tmp_path / "in").mkdir()
    cv2.imwrite(f"{tmp_path}/in/a.png", picture()[..., ::-1])

    def run(images: str = "in", **options: Any) -> pa.Table:
        options = {"model": model, "write_embeddings": True, "max_failed_share": 1.0, **PLAIN, **options}
        with pytest.MonkeyPatch.context() as patch:
            patch.setitem(sys.modules, "ray", None)  # the job runs in this process, even beside a Ray
            gwm.segment(tmp_path / images, tmp_path / "out", **options)
        order = [("source", "ascending"), ("frame_index", "ascending")]
        return pq.read_table(tmp_path / "out/shards").sort_by(order)

    return run


def store_mask(monkeypatch: pytest.MonkeyPatch, rows: slice, columns: slice) -> None:
    """Makes postprocessing give every image this box as its mask, whatever the network says."""

    def postprocess(_: Any, size_px: tuple[int, int], *__: Any, **___: Any) -> Prediction:
        mask = np.zeros(size_px, np.bool_)
        mask[rows, columns] = True
        return Prediction(mask, 1.0)

    monkeypatch.setattr(mask_rows, "postprocess", postprocess)
    monkeypatch.setattr(
        mask_rows, "run_columns", lambda runs, _: mask_columns(postprocess(None, runs.size_px))
    )


@pytest.mark.parametrize("size_px", [(36, 60), (17, 23), (2, 3)])
@pytest.mark.parametrize("share", [0.0, 0.4, 1.0])
def test_the_coverage_of_cells_is_the_mean_of_their_pixels(size_px: tuple[int, int], share: float) -> None:
    mask = np.random.default_rng(0).random(size_px) < share
    expected = mask.repeat(4, 0).repeat(6, 1).reshape(4, size_px[0], 6, size_px[1]).mean((1, 3))
    np.testing.assert_allclose(cell_coverage(encode_mask(mask), size_px, (4, 6)), expected, atol=1e-5)


@pytest.mark.parametrize("tiles", [1, pytest.param(2, marks=pytest.mark.variant)])
def test_the_vectors_are_the_means_of_the_deepest_features_of_the_image_and_of_its_stored_mask(
    tiles: int, segment: Segment, model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store_mask(monkeypatch, slice(16, 32), slice(32, 56))  # one patch and a half
    (tmp_path / "in/0.png").write_bytes(b"broken")
    broken, row = segment(tiles=tiles).to_pylist()

    segmenter = load_segmenter(model)
    pixels = segmenter.resize(torch.from_numpy(picture()).permute(2, 0, 1)[None])
    features = segmenter.features(pixels)[-1][0]
    assert cosine(row["image_embedding"], features.mean((1, 2)).tolist()) > 0.999
    assert cosine(row["mask_embedding"], (features[:, 1, 2] + features[:, 1, 3] / 2).tolist()) > 0.999
    assert broken["image_embedding"] is broken["mask_embedding"] is None
    query = f"select typeof(mask_embedding), mask_embedding from '{tmp_path}/out/shards/*.parquet' where error is null"
    assert duckdb.execute(query).fetchall() == [("TINYINT[]", row["mask_embedding"])]

    with pytest.raises(gwm.GwmError, match="was made with write_embeddings=true, not false"):
        segment(tiles=tiles, write_embeddings=False)


def test_the_parquet_export_keeps_both_vectors(
    segment: Segment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store_mask(monkeypatch, slice(16, 48), slice(32, 64))
    (tmp_path / "in/0.png").write_bytes(b"broken")
    cv2.imwrite(f"{tmp_path}/in/b.png", picture(1))
    with_masks = segment(chunk_images=2).slice(1)
    exported("parquet", tmp_path / "table.parquet", masks=f"{tmp_path}/out")
    table = pq.read_table(tmp_path / "table.parquet").sort_by("source")
    assert table.drop_columns("gwm_model_sha256").equals(with_masks)
    assert (len(table), table["image_embedding"].null_count, table["mask_embedding"].null_count) == (2, 0, 0)


@pytest.mark.variant
def test_letterboxing_changes_neither_vector(
    segment: Segment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store_mask(monkeypatch, slice(-48, None), slice(None))
    cv2.imwrite(f"{tmp_path}/in/b.png", np.pad(picture()[..., ::-1], ((0, 0), (48, 48), (0, 0))))
    plain, boxed = segment().to_pylist()
    assert cosine(plain["image_embedding"], boxed["image_embedding"]) > 0.98
    assert cosine(plain["mask_embedding"], boxed["mask_embedding"]) > 0.98


@pytest.mark.variant
def test_an_empty_mask_has_no_vector(segment: Segment) -> None:
    (row,) = segment(min_object_score=1.0).to_pylist()
    assert (row["area_fraction"], row["mask_embedding"]) == (0, None)
    assert max(map(abs, row["image_embedding"])) == 127


@pytest.mark.variant
@pytest.mark.parametrize("write_objects", [False, True])
def test_each_frame_keeps_its_own_vectors_also_when_it_is_tracked(
    write_objects: bool, segment: Segment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store_mask(monkeypatch, slice(16, 48), slice(32, 64))
    write_video(tmp_path / "in/clip.mp4", np.stack([picture(seed) for seed in (1, 2, 0, 3)]))
    still, *frames = segment(write_objects=write_objects, chunk_images=3).to_pylist()
    for column in ("image_embedding", "mask_embedding"):
        assert np.argmax([cosine(still[column], frame[column]) for frame in frames]) == 2


@pytest.mark.variant
def test_a_kept_column_keeps_its_name_and_a_rerun_adds_vectors_for_new_inputs(
    segment: Segment, tmp_path: Path
) -> None:
    (tmp_path / "in/list.csv").write_text("path,image_embedding\na.png,mine\n")
    segment("in/list.csv", keep_columns=["image_embedding"])
    cv2.imwrite(f"{tmp_path}/in/b.png", picture()[..., ::-1])
    (tmp_path / "in/list.csv").write_text("path,image_embedding\na.png,corrected\nb.png,new\n")
    first, second = segment("in/list.csv", keep_columns=["image_embedding"]).to_pylist()
    assert (first["image_embedding"], second["image_embedding"]) == ("corrected", "new")
    assert cosine(first["gwm_image_embedding"], second["gwm_image_embedding"]) > 0.999


@pytest.mark.variant
def test_an_output_without_embeddings_refuses_them(segment: Segment) -> None:
    before = segment(write_embeddings=False)
    with pytest.raises(gwm.GwmError, match="write_embeddings=false, not true: choose another output"):
        segment()
    assert segment(write_embeddings=False) == before


def test_models_without_dino_features_are_refused(segment: Segment, tiny_model: str, tmp_path: Path) -> None:
    for without_features in (tiny_model, LATEST / "detector"):
        with pytest.raises(gwm.GwmError, match="write_embeddings=true needs a model with DINO features"):
            segment(model=without_features)
    with pytest.raises(gwm.GwmError, match="fast_path=true and write_embeddings=true exclude each other"):
        segment(fast_path=True)
    assert not (tmp_path / "out/dataset.json").exists()


@pytest.mark.variant
def test_a_gpu_worker_leaves_the_pooling_to_the_cpu_stage(
    segment_stages: Any, model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store_mask(monkeypatch, slice(16, 48), slice(32, 64))
    (tmp_path / "videos").mkdir()
    cv2.imwrite(f"{tmp_path}/videos/a.png", picture())
    config = segment_stages.config(model=str(model), write_embeddings=True, precision="float32")
    (expected,) = segment_stages.pass_on(config, LoadChunk, SegmentImages)[0].embeddings

    job, on_gpu = segment_stages.job(config), SegmentPlacement(segment_images=StagePlacement(num_gpus=1))
    _, load, network, refine, _ = stages_of(replace(job, config=replace(job.config, placement=on_gpu)))
    (loaded,) = pass_stages([load], segment_stages.plan(config))
    monkeypatch.setattr(torch_setup, "usable_gpus", lambda: 1)
    with pretended_gpu():
        network.load("cuda", 1)
        sent = [*network(loaded)]
    (found,) = pass_stages([refine], pickle.loads(pickle.dumps(sent)))[0].embeddings
    np.testing.assert_allclose([found.image, found.mask], [expected.image, expected.mask], atol=1)


@pytest.mark.variant
def test_read_masks_gives_the_vectors(ray_local: None, segment: Segment, tmp_path: Path) -> None:
    (tmp_path / "in/0.png").write_bytes(b"broken")
    _, stored = segment().to_pylist()
    (batch,) = gwm.read_masks(tmp_path / "out", arrays=True).iter_batches()
    assert batch["image_embedding"][0] is None
    assert batch["image_embedding"][1].tolist() == stored["image_embedding"]
