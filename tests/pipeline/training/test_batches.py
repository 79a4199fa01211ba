"""Batches of a training run: which frames and gaps, and flow on the grid on which the objective compares it."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from threading import Barrier, BrokenBarrierError, Event

import cv2
import numpy as np
import pytest
import torch

from gwm.common.torch_setup import keeping_torch_settings
from gwm.config import SamplingConfig, TrainConfig
from gwm.formats.flow_reader import Frame, FrameReader, open_flow_dataset
from gwm.formats.model import fresh_segmenter
from gwm.training.batches import BatchLoader, Share, flow_for_loss, made_ahead
from gwm.training.sample_cache import SampleCache, nameless_file
from gwm_model.config import ObjectiveConfig, SegmenterConfig
from gwm_model.learning.training import TrainBatch
from gwm_model.networks import precision
from gwm_model.networks.segmenter import build_segmenter


@pytest.fixture
def make_loader(train_config: TrainConfig):
    flow, segmenter = open_flow_dataset(train_config.flow), build_segmenter(train_config.segmenter)

    def make(**changes: object) -> BatchLoader:
        config = replace(train_config, **changes)
        return BatchLoader(flow, segmenter, SampleCache(nameless_file(None), 10**7), config)

    return make


@pytest.mark.parametrize(
    ("gaps", "has_flow", "expected"),
    [
        ("all", [True, True, True, True], [1, 1, 1, 1]),
        ("all", [False, True, False, True], [0, 2, 0, 2]),
        ("first_of_pair", [True, True, True, True], [1 / 2, 1 / 3, 1 / 6, 0]),
        ("first_of_pair", [False, False, True, True], [0, 0, 1, 0]),
        ("first_of_pair", [False, True, False, False], [0, 1, 0, 0]),
    ],
)
def test_all_gaps_teach_at_once_or_one_that_is_drawn_as_in_the_published_code(
    gaps: str, has_flow: list[bool], expected: list[float], make_loader
) -> None:
    loader = make_loader(sampling=SamplingConfig(gaps=gaps))
    shown = [loader.shown_gaps(np.array(has_flow), step, 0) for step in range(3000)]
    assert np.bincount(np.concatenate(shown), minlength=4) / 3000 == pytest.approx(expected, abs=0.04)


@pytest.mark.parametrize(("normalization", "is_upright"), [("relative", True), ("none", False)])
def test_upright_frames_train_as_they_are_segmented_except_as_published(
    normalization: str,
    is_upright: bool,
    maskformer: SegmenterConfig,
    train_config: TrainConfig,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    read, read_image = FrameReader.read, FrameReader.read_image

    def read_upright(reader: FrameReader, frame_id: int) -> Frame:
        frame = read(reader, frame_id)
        return frame._replace(image=frame.image.swapaxes(0, 1), flow=frame.flow.swapaxes(2, 3))

    def read_upright_image(reader: FrameReader, frame_id: int) -> tuple[np.ndarray, int]:
        image, frame_index = read_image(reader, frame_id)
        return image.swapaxes(0, 1), frame_index

    monkeypatch.setattr(FrameReader, "read", read_upright)
    monkeypatch.setattr(FrameReader, "read_image", read_upright_image)
    segmenter = build_segmenter(maskformer)
    config = replace(train_config, objective=ObjectiveConfig(flow_normalization=normalization))
    cache = SampleCache(nameless_file(None), 0)
    loader = BatchLoader(open_flow_dataset(config.flow), segmenter, cache, config)
    in_inference = segmenter.inputs().for_image(96, 64)
    assert in_inference[0] > in_inference[1]
    assert loader.batch([0]).images.shape[2:] == (in_inference if is_upright else (48, 80))


@pytest.mark.parametrize(("source", "target"), [((480, 854), (128, 224)), ((97, 131), (72, 128))])
def test_nearest_flow_is_opencvs_nearest(source: tuple[int, int], target: tuple[int, int]) -> None:
    flow = torch.randn(1, 2, *source, generator=torch.Generator().manual_seed(0))
    found = flow_for_loss(flow, target, ObjectiveConfig(flow_resize="nearest")).numpy()
    for component in range(2):
        expected = cv2.resize(flow[0, component].numpy(), target[::-1], interpolation=cv2.INTER_NEAREST)
        assert np.array_equal(found[0, component], expected)


@pytest.mark.parametrize("resize", ["smooth", "nearest"])
def test_flow_on_the_objectives_own_grid_is_in_its_pixels(resize: str) -> None:
    flow = torch.tensor([3.0, -5.0]).view(1, 2, 1, 1).expand(1, 2, 40, 60)
    kept = flow_for_loss(flow, (10, 12), ObjectiveConfig(flow_resize=resize))
    scaled = flow_for_loss(flow, (10, 12), ObjectiveConfig(height_px=80, width_px=180, flow_resize=resize))
    torch.testing.assert_close(kept, flow[:, :, :10, :12])
    assert scaled.shape == (1, 2, 80, 180)
    torch.testing.assert_close(scaled[0, :, 5, 5], torch.tensor([9.0, -10.0]))


def test_batches_follow_the_configuration(make_loader) -> None:
    """The objective's grid; how far training is; frames drawn by video."""
    coarse, finer = (
        make_loader(num_steps=40),
        make_loader(objective=ObjectiveConfig(height_px=60, width_px=100)),
    )
    ids = next(coarse.frame_ids(4, 0))
    assert coarse.batch(ids, 0, Share()).flow.shape == (4, 2, 2, 48, 80)
    assert finer.batch(ids, 0, Share()).flow.shape == (4, 2, 2, 60, 100)
    assert [coarse.batch(ids, step, Share()).progress for step in (0, 20, 39)] == [0.0, 0.5, 39 / 40]
    by_video = make_loader(sampling=SamplingConfig(frames="by_video"))
    assert next(by_video.frame_ids(4, 3)) == next(by_video.flow.batches(0, 4, 3, by_video=True))
    assert next(by_video.frame_ids(4, 3)) != next(coarse.frame_ids(4, 3))


def test_several_frames_are_read_at_once_and_batches_stay_the_same(
    make_loader, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two batches of four are drawn while the first one waits for its frames."""
    loader, share = make_loader(), Share(rank=1, world_size=2)
    ids = [*islice(loader.frame_ids(8, 3), 3)]
    expected = [make_loader().batch(drawn, step, share) for step, drawn in enumerate(ids, 3)]
    read, others = loader.reader.read, Barrier(8)

    def read_with_others(frame_id: int) -> Frame:
        with suppress(BrokenBarrierError):  # as the last ones are alone
            others.wait(30)
        return read(frame_id)

    monkeypatch.setattr(loader.reader, "read", read_with_others)
    batches = loader.batches(8, 3, share)
    found = [next(batches)]
    assert not others.broken
    others.abort()
    found += [next(batches), next(batches)]
    for one, other in zip(expected, found, strict=True):
        assert torch.equal(one.to("cpu").images, other.images)
        assert torch.equal(one.flow, other.flow)


def test_the_next_batch_is_made_while_one_is_in_use() -> None:
    started = [Event() for _ in range(5)]

    def batches() -> Iterator[TrainBatch]:
        for number, event in enumerate(started):
            event.set()
            yield TrainBatch(torch.full((1,), float(number)), [], torch.zeros(1))

    seen = []
    for number, batch in enumerate(islice(made_ahead(batches()), 4)):
        assert started[number + 1].wait(30)  # though nobody has asked for it
        seen.append(batch.images.item())
    assert seen == [0.0, 1.0, 2.0, 3.0]
    assert [batch.images.item() for batch in made_ahead(batches())] == [0.0, 1.0, 2.0, 3.0, 4.0]


def test_a_sample_depends_neither_on_its_batch_nor_on_the_cache_or_the_cores(
    train_config: TrainConfig, dinov2_weights: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In int8, which would amplify any other rounding."""
    monkeypatch.setattr(precision, "_cpu_has", lambda *features: "avx2" in features)
    config = replace(train_config, segmenter=SegmenterConfig(height_px=56, width_px=84), precision="auto")
    flow, segmenter = open_flow_dataset(config.flow), fresh_segmenter(config.segmenter).eval()

    def last_of(ids: list[int], max_bytes: int, num_threads: int, *, int8: bool = True) -> list[torch.Tensor]:
        with keeping_torch_settings(), nameless_file(None) as file:
            torch.set_num_threads(num_threads)
            loader = BatchLoader(
                flow, segmenter, SampleCache(file, max_bytes), replace(config, int8_features=int8)
            )
            return [each[-1] for each in loader.batch(ids, 0, Share()).tensors()]

    alone = last_of([3], 10**9, 1)
    for max_bytes in (10**9, 0):
        torch.testing.assert_close(last_of([17, 3, 5, 3], max_bytes, 2), alone, rtol=0, atol=0)
    quantised, exact = (each[2].float() for each in (alone, last_of([3], 0, 1, int8=False)))
    assert 0 < (quantised - exact).norm() < 0.2 * exact.norm()
