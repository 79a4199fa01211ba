"""`gwm.AddMasks` on batches as Ray gives them, and on a real Ray."""

from pathlib import Path
from unittest import mock

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import gwm
from gwm.common.errors import GwmError
from gwm.formats.rle import decode_mask
from tests.helpers.guide_blocks import BLOCKS
from tests.helpers.paths import TESTS

MODEL = TESTS / "released/ff6732b/model"
DUCK, CUP = (TESTS / "released/fb2ae98/photos" / name for name in ("duck.jpg", "cup.jpg"))


@pytest.fixture(scope="module")
def add_masks() -> gwm.AddMasks:
    return gwm.AddMasks(MODEL)


@pytest.mark.parametrize("form", ["pyarrow", "numpy", "pandas"])
def test_each_row_gets_its_mask_or_its_error_and_keeps_its_columns(
    form: str, add_masks: gwm.AddMasks
) -> None:
    table = pa.table({"id": range(12), "image": [DUCK.read_bytes(), b"broken", None, CUP.read_bytes()] * 3})
    arrays = {name: table[name].to_numpy() for name in table.column_names}
    added = add_masks({"pyarrow": table, "numpy": arrays, "pandas": pd.DataFrame(arrays)}[form])
    rows = pa.table(added).to_pylist()
    assert [row["id"] for row in rows] == [*range(12)]
    assert [row["error"] is None for row in rows] == [True, False, False, True] * 3
    assert [row["mask_rle"] is None for row in rows] == [False, True, True, False] * 3
    assert rows[0]["area_fraction"] > 0
    for row, found in zip((rows[0], rows[-1]), gwm.load(MODEL)([DUCK, CUP]), strict=True):
        assert np.array_equal(decode_mask(row["mask_rle"], row["height_px"], row["width_px"]), found.mask)
        assert row["quality"] == pytest.approx(found.quality, abs=1e-3)


@pytest.mark.slow
def test_the_example_of_the_guide_runs_on_ray(
    ray_local: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (example,) = (block for block in BLOCKS if block.need == "Ray" and "gwm.AddMasks" in block.text)
    (tmp_path / "model").symlink_to(MODEL)
    (tmp_path / "photo.jpg").symlink_to(DUCK)
    monkeypatch.chdir(tmp_path)
    names = {}
    exec(example.text, names)
    good = names["good"]
    mask = decode_mask(good["mask_rle"], good["height_px"], good["width_px"])
    assert np.array_equal(mask, gwm.load(MODEL)(DUCK).mask)


def test_paths_pixels_and_images_of_hugging_face_give_the_same_mask(add_masks: gwm.AddMasks) -> None:
    pixels = gwm.read_image(DUCK).permute(1, 2, 0).numpy()
    images = [
        str(DUCK),
        pixels,
        {"bytes": DUCK.read_bytes(), "path": "x"},
        {"bytes": None, "path": str(DUCK)},
    ]
    added = add_masks({"image": [*images, str(TESTS / "missing.jpg"), str(TESTS)]})
    assert len({*added["mask_rle"][:4]} - {None}) == 1
    assert [bool(error) for error in added["error"]] == [False] * 4 + [True] * 2


def test_tensors_of_arrow_are_pixels(add_masks: gwm.AddMasks) -> None:
    pixels = np.ascontiguousarray(gwm.read_image(DUCK).permute(1, 2, 0).numpy())
    tensors = pa.FixedShapeTensorArray.from_numpy_ndarray(np.stack([pixels[::-1], pixels]))
    column = pa.chunked_array([tensors[1:], pa.nulls(1, tensors.type)])
    added = add_masks(pa.table({"image": column}))
    assert added["mask_rle"].to_pylist() == [add_masks({"image": [pixels]})["mask_rle"][0], None]


def test_a_worker_takes_no_gpu_that_ray_has_not_assigned_to_it(ray_local: None) -> None:
    import ray

    def device(*assigned: int) -> str:
        with (
            mock.patch("gwm.extras.serve.finder.usable_gpus", return_value=1),
            mock.patch("gwm.extras.serve.finder.open_predictor") as opened,
            mock.patch("ray.get_gpu_ids", return_value=[*assigned] or ray.get_gpu_ids()),
        ):
            gwm.AddMasks(MODEL)
        return opened.call_args.args[-1]

    assert device() == "cuda"  # a driver is assigned none
    with mock.patch.object(ray.get_runtime_context().worker, "mode", ray.WORKER_MODE):
        assert (device(), device(3)) == ("cpu", "cuda")


def test_columns_have_one_type_whatever_has_failed(add_masks: gwm.AddMasks) -> None:
    batches = ([DUCK.read_bytes()], [b""], [])
    assert len({add_masks(pa.table({"image": pa.array(each, pa.binary())})).schema for each in batches}) == 1


def test_no_column_is_overwritten_or_guessed(add_masks: gwm.AddMasks) -> None:
    with pytest.raises(GwmError, match="no column image: give AddMasks one of id, jpg"):
        add_masks({"id": [1], "jpg": [b""]})
    batch = {"image": [DUCK.read_bytes()], "error": ["mine"]}
    with pytest.raises(GwmError, match="a column error already"):
        add_masks(batch)
    added = gwm.AddMasks(MODEL, prefix="mask_")(batch)
    assert (added["error"], added["mask_error"][0]) == (["mine"], None)


def test_a_fault_of_the_storage_is_not_blamed_on_the_image(
    add_masks: gwm.AddMasks, monkeypatch: pytest.MonkeyPatch
) -> None:
    def away(*_: object) -> None:
        raise GwmError("Cannot reach the storage server.")

    monkeypatch.setattr("gwm.extras.serve.finder.sandboxed", away)
    with pytest.raises(GwmError, match="Cannot reach"):
        add_masks({"image": [str(DUCK)]})
