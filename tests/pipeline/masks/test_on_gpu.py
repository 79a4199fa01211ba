"""The masks job on the pretended GPU: what crosses to the host, how often it waits, and what an output records."""

import pickle
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest
import torch
from torch.overrides import TorchFunctionMode

from gwm.common import torch_setup
from gwm.common.errors import GwmError
from gwm.config import SegmentConfig
from gwm.engine import resources
from gwm.engine.rows import as_row, rows_in, units_of
from gwm.extras.demo.scenes import write_video
from gwm.formats.masks import MaskRow
from gwm.formats.record import read_record
from gwm.formats.rle import decode_mask
from gwm.masks.chunks import MaskedChunk
from gwm.masks.inference import predictor_of
from gwm.masks.load_chunk import LoadChunk
from gwm.masks.segment_images import RefineMasks, SegmentImages
from gwm.resume.units import Failure
from gwm_model import ObjectFinder, save_segmenter
from gwm_model.config import BackboneConfig, RefineConfig, SegmenterConfig
from gwm_model.networks.segmenter import Segmenter
from gwm_model.postprocessing import carrying
from tests.helpers.pretended_gpu import pretended_gpu
from tests.helpers.stages import StagesOfSegment

CONFIG = SegmenterConfig(
    architecture="linear", height_px=56, width_px=84, backbone=BackboneConfig(weights="none", blocks=(0,))
)


def picture(number: int, size_px: tuple[int, int] = (112, 168)) -> np.ndarray:
    """A red disc, whose place and size follow from the number, on a green texture."""
    image = (
        np.random.default_rng(number).integers((40, 110, 40), (80, 150, 80), (*size_px, 3)).astype(np.uint8)
    )
    centre = size_px[1] * (3 + number % 5) // 10, size_px[0] // 2
    return cv2.circle(image, centre, min(size_px) * (3 + 2 * (number % 4)) // 24, (230, 60, 60), -1)


@pytest.fixture(autouse=True)
def passes(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The segmenter runs, but finds what is red, and fails on what is blue. Gives the size of each of its batches."""
    forward = Segmenter.forward_resized
    sizes = []

    def finds_what_is_red(segmenter: Segmenter, images: torch.Tensor, **options: Any) -> Any:
        sizes.append(len(images))
        _, maps = forward(segmenter, images, **options)
        redness = 20 * torch.nn.functional.avg_pool2d(images[:, :1] - images[:, 1:2] - 0.2, 4)
        redness = torch.where(images[:, 2:, :1, :1] > 0.9, torch.nan, redness)
        return torch.cat([torch.zeros_like(redness), redness], 1), maps

    monkeypatch.setattr(Segmenter, "forward_resized", finds_what_is_red)
    return sizes


@pytest.fixture
def stages(tmp_path: Path) -> StagesOfSegment:
    save_segmenter(Segmenter(CONFIG), tmp_path / "model")
    (tmp_path / "videos").mkdir()
    return StagesOfSegment(tmp_path, str(tmp_path / "model"))


@pytest.fixture
def has_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (resources, torch_setup):
        monkeypatch.setattr(module, "usable_gpus", lambda: 1)


def config_of(stages: StagesOfSegment, device: str, **values: Any) -> SegmentConfig:
    plain = SegmentConfig(images="", output="")
    usual = {"refine": plain.refine, "placement": plain.placement, "precision": "float32"}
    return stages.config(device=device, **{"output": str(stages.folder / device), **usual, **values})


def write_stills(stages: StagesOfSegment, images: list[np.ndarray]) -> None:
    for name, image in zip("abcdefghijklmnop", images, strict=False):
        cv2.imwrite(str(stages.folder / "videos" / f"{name}.png"), image[..., ::-1])


def on_gpu(stages: StagesOfSegment, config: SegmentConfig) -> tuple[list[Any], Counter[str]]:
    """Returns what the GPU's worker makes of all chunks as one task, and its waits once its networks are loaded."""
    (row,) = rows_in(as_row(stages.pass_on(config, LoadChunk)))
    stage = SegmentImages(stages.job(config))
    with pretended_gpu() as waits:
        stage.load("cuda", 1)
        for _ in range(2):
            waits.clear()
            units = units_of(row, read_only=True)
            stage.do_together(units)
            made = [result for unit in units for result in stage(unit)]
    return pickle.loads(pickle.dumps(made)), waits


def rows_on_cpu(stages: StagesOfSegment, **values: Any) -> list[MaskRow]:
    chunks = stages.pass_on(config_of(stages, "cpu", **values), LoadChunk, SegmentImages)
    return [row for chunk in chunks for row in chunk.masks]


def assert_alike(found: list[MaskRow], expected: list[MaskRow]) -> None:
    assert [(row.source, row.size_px, row.error) for row in found] == [
        (row.source, row.size_px, row.error) for row in expected
    ]
    for row, wanted in zip(found, expected, strict=True):
        if not row.error:
            differing = decode_mask(row.mask_rle, *row.size_px) != decode_mask(wanted.mask_rle, *row.size_px)
            assert differing.sum() <= 3, row.source
            assert 0 < row.area_fraction == pytest.approx(wanted.area_fraction, abs=1e-3)
            assert row.quality == pytest.approx(wanted.quality, abs=0.01)


@pytest.mark.usefixtures("has_gpu")
def test_only_the_runs_of_stills_of_any_size_leave_the_gpu(stages: StagesOfSegment) -> None:
    sizes_px = [(112, 168), (50, 76), (900, 1340), (150, 100), (40, 60)]
    images = [picture(number, size_px) for number, size_px in enumerate(sizes_px)]
    letterboxed = np.pad(picture(1), ((30, 30), (0, 0), (0, 0)))
    write_stills(stages, [*images, letterboxed])
    (stages.folder / "videos/broken.png").write_bytes(b"broken")
    (chunk,), waits = on_gpu(stages, config_of(stages, "cuda"))
    assert isinstance(chunk, MaskedChunk)
    assert sum(waits.values()) == 2 * 2, "two in the batch of each shape"
    assert_alike(chunk.masks, rows_on_cpu(stages))


@pytest.mark.usefixtures("has_gpu")
def test_the_stills_of_a_task_share_batches(stages: StagesOfSegment, passes: list[int]) -> None:
    write_stills(stages, [*map(picture, range(6))])
    refine = RefineConfig(method="decoder", crop_refinement=False)
    chunks, _ = on_gpu(stages, config_of(stages, "cuda", chunk_images=2, refine=refine))
    assert (len(chunks), passes) == (3, [6, 6])
    assert_alike(
        [row for chunk in chunks for row in chunk.masks], rows_on_cpu(stages, chunk_images=2, refine=refine)
    )


@pytest.mark.usefixtures("has_gpu")
def test_values_that_are_not_finite_fail_only_their_chunk(stages: StagesOfSegment) -> None:
    write_stills(stages, [picture(0), np.full((112, 168, 3), (0, 0, 255), np.uint8), picture(2)])
    chunks, _ = on_gpu(stages, config_of(stages, "cuda", chunk_images=1))
    assert [*map(type, chunks)] == [MaskedChunk, Failure, MaskedChunk]
    assert "not finite" in chunks[1].reason


@pytest.mark.usefixtures("has_gpu")
def test_every_frame_is_refined_on_the_gpu_and_no_flow_is_computed(
    stages: StagesOfSegment, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_video(stages.folder / "videos/v.mp4", np.stack([*map(picture, range(8))]))
    monkeypatch.delattr(carrying, "_flow")
    (chunk,), waits = on_gpu(stages, config_of(stages, "cuda", fast_path=False))
    assert isinstance(chunk, MaskedChunk)
    assert sum(waits.values()) == 3
    assert_alike(chunk.masks, rows_on_cpu(stages, every_frame=True, fast_path=False))


@pytest.mark.usefixtures("has_gpu")
@pytest.mark.parametrize("option", ["write_objects", "write_alpha", "write_segments"])
def test_slow_work_is_left_to_the_stage_behind_the_gpu(option: str, stages: StagesOfSegment) -> None:
    write_stills(stages, [*map(picture, range(2))])
    config = config_of(stages, "cuda", **{option: True})
    sent, _ = on_gpu(stages, config)
    assert not isinstance(sent[0], MaskedChunk)
    (chunk,) = stages.pass_on(config, RefineMasks, planned=sent)
    expected = rows_on_cpu(stages, **{option: True})
    assert_alike(chunk.masks, expected)
    for row, wanted in zip(chunk.masks, expected, strict=True):
        assert (row.num_objects, row.segments_rle, row.alpha_png) == (
            wanted.num_objects,
            wanted.segments_rle,
            wanted.alpha_png,
        )


class CountedCalls(TorchFunctionMode):
    count = 0

    def __torch_function__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.count += 1
        return func(*args, **(kwargs or {}))


def test_a_larger_batch_takes_no_more_calls_of_torch() -> None:
    images = [picture(number, (56, 84)) for number in range(4)]
    counts = []
    with pretended_gpu():
        finder = ObjectFinder(segmenter=Segmenter(CONFIG).to("cuda"), batch_size=128, precision="float32")
        for copies in (1, 1, 4):
            with CountedCalls() as calls:
                finder.predict_masks(images * copies, [(112, 168)] * 4 * copies)
            counts.append(calls.count)
    assert counts[1] == counts[2]


@pytest.mark.usefixtures("has_gpu")
@pytest.mark.parametrize(("first", "then", "every_frame"), [("cuda", "cpu", True), ("cpu", "cuda", False)])
def test_an_output_keeps_its_keyframes_or_lack_of_them_on_any_device(
    first: str, then: str, every_frame: bool, stages: StagesOfSegment
) -> None:
    write_video(stages.folder / "videos/v.mp4", np.stack([picture(0)] * 2))
    config = config_of(stages, first, fast_path=False)
    begun = stages.job(config)
    assert bool(read_record(config.output).number("every_frame")) == begun.config.every_frame == every_frame
    resumed = stages.job(replace(config, device=then))
    assert (resumed.config.every_frame, resumed.unit_fingerprint) == (every_frame, begun.unit_fingerprint)
    with pytest.raises(GwmError, match="was made with every_frame="):
        stages.job(replace(config, every_frame=not every_frame))


@pytest.mark.usefixtures("has_gpu")
@pytest.mark.parametrize(
    ("first", "then", "scales", "crop_scale"),
    [("cuda", "cpu", (), 1.44), ("cpu", "cuda", (), 1), ("cuda", "cuda", (1.0,), 1)],
)
def test_an_output_keeps_the_size_of_its_crops_on_any_device(
    first: str,
    then: str,
    scales: tuple[float, ...],
    crop_scale: float,
    stages: StagesOfSegment,
) -> None:
    write_video(stages.folder / "videos/v.mp4", np.stack([picture(0)] * 2))
    config = config_of(stages, first, fast_path=False, input_scales=scales)
    begun = stages.job(config)
    assert read_record(config.output).values.get("crop_scale", 1) == crop_scale
    resumed = stages.job(replace(config, device=then))
    assert resumed.unit_fingerprint == begun.unit_fingerprint
    assert predictor_of(resumed, "cpu", 1).crop_scale == crop_scale
    if crop_scale > 1:
        with pytest.raises(GwmError, match="was made with the larger crops that a GPU gives frames"):
            stages.job(replace(config, input_scales=(1.0,)))
