"""Traced masks are those of an enlarged probability, for maps and images of any sizes."""

from collections.abc import Sequence

import cv2
import numpy as np
import pytest
import torch
from pycocotools import mask as coco
from torch.nn import functional as F

from gwm.formats.masks import run_columns
from gwm_model.inference.postprocess import quality_of
from gwm_model.postprocessing import tracing
from gwm_model.postprocessing.tracing import mask_runs
from tests.helpers.pretended_gpu import pretended_gpu


def check(maps: Sequence[torch.Tensor], sizes_px: Sequence[tuple[int, int]]) -> None:
    """Compares with torch's enlargement and pycocotools' runs."""
    singles = [probability for batch in maps for probability in batch]
    for probability, size_px, runs in zip(singles, sizes_px, mask_runs(maps, sizes_px), strict=True):
        enlarged = F.interpolate(probability[None, None].double(), size_px, mode="bilinear")[0, 0].numpy()
        mask = enlarged > 0.5
        assert np.array_equal(runs.mask(), mask)
        columns = run_columns(runs)
        assert columns["mask_rle"] == coco.encode(np.asfortranarray(mask, np.uint8))["counts"]
        assert columns["area_fraction"] == pytest.approx(mask.mean())
        assert columns["quality"] == pytest.approx(quality_of(enlarged))


@pytest.mark.parametrize("max_cells", [tracing.MAX_CELLS, 500])
@pytest.mark.parametrize("seed", range(10))
def test_noise_of_any_sizes(seed: int, max_cells: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Noise has more runs than there is room for at first, and some images are smaller than their maps."""
    monkeypatch.setattr(tracing, "MAX_CELLS", max_cells)
    random = np.random.default_rng(seed)
    maps = [torch.from_numpy(random.random((3, *random.integers(1, 30, 2)), np.float32)) for _ in range(3)]
    sizes_px = [tuple(random.integers(1, 70, 2).tolist()) for _ in range(8)]
    check(maps, [*sizes_px, tuple(maps[-1].shape[1:])])


def test_empty_and_full_masks_beside_each_other() -> None:
    values = torch.tensor([1.0, 1.0, 0.0, 0.5, 1.0, 0.0, 0.0])
    check([values[:, None, None].expand(-1, 4, 4)], [(8, 8)] * len(values))
    check([torch.zeros(2, 4, 6)], [(8, 12), (1, 1)])


def test_a_gpu_is_waited_for_once_and_holds_a_bounded_part(monkeypatch: pytest.MonkeyPatch) -> None:
    disc = cv2.GaussianBlur(cv2.circle(np.zeros((30, 40), np.float32), (20, 15), 9, (1,), -1), (0, 0), 2)
    maps = torch.from_numpy(disc).expand(6, -1, -1)
    sizes_px = [(3000, 4000), (300, 400), (1080, 1920)] * 2
    expected = mask_runs([maps], sizes_px)
    num_cells = []
    crossings = tracing._crossings
    monkeypatch.setattr(tracing, "MAX_CELLS", 150_000)
    monkeypatch.setattr(
        tracing,
        "_crossings",
        lambda columns, *others: num_cells.append(columns.numel()) or crossings(columns, *others),
    )
    with pretended_gpu() as waits:
        found = mask_runs([maps.to("cuda", non_blocking=True)], sizes_px)
    assert sum(waits.values()) == 1
    assert max(num_cells) <= tracing.MAX_CELLS
    assert [*map(run_columns, found)] == [*map(run_columns, expected)]
    assert all(0.15 < runs.area_fraction < 0.25 for runs in found)
