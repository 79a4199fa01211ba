"""Wide and upright videos share a training, each frame keeps its shape, and a batch has frames of one shape."""

from collections import Counter
from dataclasses import replace
from itertools import chain, groupby

import cv2
import numpy as np
import pytest

from gwm.commands.train import train
from gwm.common import torch_setup
from gwm.common.placement import TrainPlacement, WorkerPlacement
from gwm.config import TrainConfig
from gwm.extras.demo.scenes import render_scene, write_video
from gwm.formats.flow_reader import FrameReader, open_flow_dataset
from gwm.training import batches
from gwm.training.batches import BatchLoader, Share
from gwm.training.order import batches_of_one_shape
from gwm.training.sample_cache import SampleCache, nameless_file
from gwm_model import load_segmenter
from gwm_model.config import SegmenterConfig
from gwm_model.learning import cuda_graphs
from gwm_model.networks.segmenter import build_segmenter
from gwm_model.stills import SHAPES
from tests.helpers import default_model
from tests.helpers.pretended_gpu import pretended_gpu
from tests.helpers.stages import StagesOfPrepare
from tests.helpers.taped_graphs import taped_graphs


def regrouped(shape_by_frame: list[int], num_epochs: int, seed: int) -> list[list[int]]:
    generator = np.random.default_rng(seed)
    ids = np.concatenate([generator.permutation(len(shape_by_frame)) for _ in range(num_epochs)]).tolist()
    return batches_of_one_shape(ids, [shape_by_frame[each] for each in ids], 8, generator)


@pytest.mark.parametrize("seed", range(5))
def test_shapes_take_turns_and_a_rare_one_counts_like_the_others(seed: int) -> None:
    shape_by_frame = [0] * 206 + [1] * 90 + [2] * 3 + [3]
    found = regrouped(shape_by_frame, 8, seed)
    assert Counter(chain.from_iterable(found)) == dict.fromkeys(range(300), 8)
    assert {(len(ids), len({shape_by_frame[each] for each in ids})) for ids in found} == {(8, 1)}
    shapes = [shape_by_frame[ids[0]] for ids in found]
    assert max(len([*run]) for _, run in groupby(shapes)) <= 3
    assert shapes[-30:].count(1) == pytest.approx(9, abs=2)


def test_frames_that_fill_no_batch_are_used_once_on_average() -> None:
    plans = [regrouped([0] * 12 + [1] * 3 + [2], 1, seed) for seed in range(4000)]
    assert {np.shape(plan) for plan in plans} == {(2, 8)}
    assert np.bincount(np.ravel(plans)) / len(plans) == pytest.approx(1, abs=0.2)


def test_frames_of_a_single_shape_keep_their_order() -> None:
    found = batches_of_one_shape([5, 3, 1, 0, 2, 4], "aaaaaa", 2, np.random.default_rng())
    assert found == [[5, 3], [1, 0], [2, 4]]


@pytest.mark.parametrize("steps_at_once", [4, 100])
def test_batches_of_mixed_shapes_depend_neither_on_the_workers_nor_on_an_interruption(
    steps_at_once: int,
    train_config: TrainConfig,
    maskformer: SegmenterConfig,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The frames of the first shard are pillarboxed, but for its first."""
    read, read_image = FrameReader.read, FrameReader.read_image

    def with_bars(reader: FrameReader, frame_id: int, image: np.ndarray) -> np.ndarray:
        image = np.random.default_rng(frame_id).integers(64, 256, image.shape, np.uint8)
        if frame_id > 0 and reader.shard_of(frame_id) == 0:
            image[:, :30] = image[:, -30:] = 0
        return image

    monkeypatch.setattr(
        FrameReader,
        "read",
        lambda *args: (frame := read(*args))._replace(image=with_bars(*args, frame.image)),
    )
    monkeypatch.setattr(FrameReader, "read_image", lambda *args: (with_bars(*args, read_image(*args)[0]), 0))
    monkeypatch.setattr(batches, "MAX_STEPS", steps_at_once)
    flow, segmenter = open_flow_dataset(train_config.flow), build_segmenter(maskformer)
    config = replace(train_config, num_steps=10)

    def images(first_step: int, share: Share) -> list[np.ndarray]:
        with nameless_file(None) as file:
            loader = BatchLoader(flow, segmenter, SampleCache(file, 10**8), config)
            return [batch.images.numpy() for batch in loader.batches(4, first_step, share)]

    whole = images(0, Share())
    assert [len(batch) for batch in whole] == [4] * 10
    assert {batch.shape[2] > batch.shape[3] for batch in whole} == {True, False}
    for found, expected in zip(images(5, Share(rank=1, world_size=2)), whole[5:], strict=True):
        assert np.array_equal(found, expected[1::2])


@pytest.mark.slow
def test_with_twelve_shapes_the_pretended_gpu_replays_every_step(
    stages: StagesOfPrepare, train_config: TrainConfig, one_process, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cache of the motion model holds fewer shapes, and a tape refuses to read freed memory."""
    (stages.folder / "videos").mkdir(exist_ok=True)
    frames = render_scene(0, num_frames=26, height_px=64, width_px=96).frames
    usual_shape = 0.316  # too far from all of SHAPES for their frames to be stretched to it
    for shape, num_frames in {usual_shape: 26, **dict.fromkeys(SHAPES, 2)}.items():
        size = 2 * round(64 / shape**0.5), 2 * round(64 * shape**0.5)
        video = np.stack([cv2.resize(frame, size) for frame in frames[:num_frames]])
        write_video(stages.folder / f"videos/{shape:.3f}.mp4", video)
    # As one shard, the long video has most of the frames that decide the usual shape, in any order of shards.
    stages.run(prepared := stages.config(decode={"clip_frames": len(frames)}))
    config = replace(
        train_config,
        flow=prepared.output,
        segmenter=replace(train_config.segmenter, height_px=80, width_px=160),
        num_steps=24,
        batch_size=2,
        checkpoint_every_steps=24,
        picture_every_steps=24,
        placement=TrainPlacement(train_worker=WorkerPlacement(num_cpus=0.5, num_gpus=1)),
    )
    monkeypatch.setattr(torch_setup, "usable_gpus", lambda: 1)
    monkeypatch.setattr(cuda_graphs, "WARMUP_STEPS", 1)
    monkeypatch.setattr("gwm_model.learning.training.SELF_TRAINING_FROM", 0.0)
    monkeypatch.setattr("gwm.training.validation.MAX_HELD_OUT_FRAMES", 0)
    with pretended_gpu(), taped_graphs() as tapes:
        events = one_process.train(config)
    assert (len(tapes), sum(tape.num_replays for tape in tapes)) == (12, 24)
    assert events[-1]["state"].bad_batches == 0


@pytest.mark.usefixtures("without_ray", "dinov2_weights")
def test_wide_and_upright_frames_are_trained_in_their_own_shapes(stages: StagesOfPrepare) -> None:
    (stages.folder / "videos").mkdir(exist_ok=True)
    frames = render_scene(0, height_px=64, width_px=96).frames[::3]
    for name, video in (("wide", frames), ("upright", frames.swapaxes(1, 2))):
        write_video(stages.folder / f"videos/{name}.mp4", np.ascontiguousarray(video))
    stages.run(prepared := stages.config(decode={"spread_frames": 4}))
    config = default_model.training(prepared.output, stages.folder / "model")
    summary = train(replace(config, instance_steps=2, instance_labels="components"))
    assert set(summary["video_agreements"]) == {"wide.mp4", "upright.mp4"}

    flow = open_flow_dataset(config.flow)
    with nameless_file(None) as file:
        loader = BatchLoader(flow, load_segmenter(config.output), SampleCache(file, 10**8), config)
        ids = [*range(flow.num_frames)]
        computed, cached = loader.batch_by_shape(ids), loader.batch_by_shape(ids)
    assert len(computed) == 2
    for (part_ids, batch), (_, again) in zip(computed, cached, strict=True):
        (video,) = flow.sources(part_ids)
        for tensor, from_cache in zip(batch.tensors(), again.tensors(), strict=True):
            assert (tensor.shape[-2] > tensor.shape[-1]) == (video == "upright.mp4")
            assert tensor.equal(from_cache)
