"""One worker's training, in this process: it goes on where it was interrupted, and does not learn from bad batches."""

from dataclasses import replace
from io import FileIO
from itertools import islice
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from gwm.common.placement import TrainPlacement, WorkerPlacement
from gwm.config import CacheConfig, TrainConfig
from gwm.formats.checkpoints import TrainingState
from gwm.formats.flow_reader import open_flow_dataset
from gwm.formats.model import Model
from gwm.training import loop
from gwm.training.log import Event, Listener
from gwm_model import load_segmenter
from gwm_model.config import OptimizerConfig, SegmenterConfig
from gwm_model.networks.backbone import Backbone


def final_state(events: list[Event]) -> TrainingState:
    return events[-1]["state"]


def learned(state: TrainingState) -> list[tuple[float, float, float]]:
    """What training computed at each logged step, without the times that it took."""
    return [(entry["step"], entry["loss"], entry["gradient_norm"]) for entry in state.history]


def weights_of(config: TrainConfig) -> dict[str, torch.Tensor]:
    return load_file(Path(config.output) / "segmenter.safetensors")


def test_frames_that_check_the_masks_are_never_trained_on(train_config: TrainConfig) -> None:
    flow = open_flow_dataset(train_config.flow)
    job = loop.TrainJob(config=train_config, flow=flow, events=Listener(lambda _: None))
    loader = loop.Rank(job, loop.Ranks()).loader
    drawn = {id_ for ids in islice(loader.frame_ids(4, 0), 20) for id_ in ids}
    assert len(loader.held_out) == 2
    assert drawn == set(range(flow.num_frames)) - loader.held_out


def test_training_leaves_a_segmenter_losses_and_pictures(train_config: TrainConfig, one_process) -> None:
    events = one_process.train(train_config)
    assert [event["step"] for event in events if "picture" in event] == [6, 12]
    assert [event["values"]["step"] for event in events if "values" in event] == list(range(1, 13))
    assert np.isfinite(learned(final_state(events))).all()
    asked = train_config.segmenter
    assert load_segmenter(train_config.output).config == asked.with_sizes(asked.head_sizes())


@pytest.mark.parametrize(
    "network",
    [
        "frozen",
        pytest.param("fine-tuned", marks=pytest.mark.slow),
        pytest.param("residual", marks=pytest.mark.slow),
    ],
)
def test_an_interrupted_run_ends_as_an_uninterrupted_one(
    network: str,
    train_config: TrainConfig,
    maskformer: SegmenterConfig,
    one_process,
    request: pytest.FixtureRequest,
) -> None:
    """Bit for bit on a CPU."""
    segmenter = replace(maskformer, backbone=replace(maskformer.backbone, frozen=network == "frozen"))
    if network == "residual":
        request.getfixturevalue("dinov2_weights")
        segmenter = SegmenterConfig(architecture="residual", height_px=56, width_px=84)
    config = replace(
        train_config,
        segmenter=segmenter,
        log_every_steps=4,  # checkpoints lie between logged steps
        picture_every_steps=100,
        placement=TrainPlacement(train_worker=WorkerPlacement(num_cpus=1)),
    )
    whole = replace(config, output=config.output + "-whole")
    expected = learned(final_state(one_process.train(whole)))
    assert [step for step, *_ in expected] == [4, 8, 12]

    one_process.interrupt(config, in_step=8)
    events = one_process.train(config)
    assert [event["values"]["step"] for event in events if "values" in event] == [8, 12]
    assert learned(final_state(events)) == expected
    weights = weights_of(config)
    assert all(torch.equal(weights[name], tensor) for name, tensor in weights_of(whole).items())


@pytest.mark.slow
def test_a_full_disk_changes_nothing_and_no_run_leaves_a_file(
    train_config: TrainConfig, one_process, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = Path(train_config.output + "-cache")
    config = replace(train_config, cache=CacheConfig(directory=str(folder)))
    expected = learned(final_state(one_process.train(config)))
    opened = [str(file.readlink()) for file in Path("/proc/self/fd").iterdir() if file.is_symlink()]
    assert not [path for path in opened if path.startswith(str(folder))]
    assert not list(folder.iterdir())
    monkeypatch.setattr(loop, "nameless_file", lambda _: FileIO("/dev/full", "r+"))
    again = replace(config, output=config.output + "-full")
    assert learned(final_state(one_process.train(again))) == expected


def test_a_frame_passes_the_frozen_backbone_once(
    train_config: TrainConfig, maskformer: SegmenterConfig, one_process, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen: list[int] = []
    original = Backbone.forward

    def counting(self: Backbone, images: torch.Tensor):
        seen.extend(hash(image.numpy().tobytes()) for image in images)
        return original(self, images)

    monkeypatch.setattr(Backbone, "forward", counting)
    config = replace(train_config, segmenter=maskformer, picture_every_steps=1000, num_steps=11)
    one_process.train(config)
    assert len(set(seen)) >= 20  # every frame of both videos was drawn in 11 batches of 4
    appearance = load_segmenter(config.output).appearance
    assert not appearance.is_new  # the first of them taught what patches look like
    assert len(seen) - len(set(seen)) <= 6  # the pictures of the last step look at the frames anew


@pytest.mark.slow
def test_bfloat16_learns_as_float32_does(
    train_config: TrainConfig, maskformer: SegmenterConfig, one_process
) -> None:
    losses = {}
    for precision in ("float32", "bfloat16"):
        output = f"{train_config.output}-{precision}"
        config = replace(train_config, segmenter=maskformer, precision=precision, output=output)
        losses[precision] = [loss for _, loss, _ in learned(final_state(one_process.train(config)))]
    assert losses["bfloat16"] != losses["float32"]  # the networks did run in it
    assert losses["bfloat16"] == pytest.approx(losses["float32"], rel=0.05)


def test_a_bad_batch_is_skipped_and_counted(train_config: TrainConfig, one_process, poisoned) -> None:
    """Frame 0 is drawn once in each epoch of 5 steps."""
    train_config = poisoned(train_config)
    state = final_state(one_process.train(train_config))
    assert (state.stopped, state.step) == ("", 12)
    bad = [entry["step"] for entry in state.history if "loss" not in entry]
    assert len(bad) == state.bad_batches == state.history[-1]["bad_batches"]
    assert 2 <= len(bad) <= 3
    assert all(torch.isfinite(tensor).all() for tensor in weights_of(train_config).values())


@pytest.mark.slow
def test_too_many_bad_batches_end_the_run_where_an_interrupted_one_ends_too(
    train_config: TrainConfig, one_process, poisoned
) -> None:
    """The count is part of the checkpoint; the sentence says what to look at; nothing is published."""
    train_config = poisoned(train_config)
    strict = replace(train_config, max_bad_batches=1)
    ended = final_state(one_process.train(strict))
    assert ended.bad_batches == 2
    assert 5 < ended.step <= 10  # in the second epoch
    assert f"the last was step {ended.step}" in ended.stopped
    assert "max_bad_batches=1" in ended.stopped
    assert any(f"{video}.mp4" in ended.stopped for video in (0, 1))
    assert not (Path(strict.output) / "segmenter.json").exists()

    again = final_state(one_process.train(strict))  # from the checkpoint, with the count kept there
    assert (again.step, again.bad_batches, again.stopped) == (ended.step, 2, ended.stopped)
    patient = final_state(one_process.train(replace(strict, max_bad_batches=5)))
    assert (patient.step, patient.stopped) == (12, "")


def test_a_diverging_run_ends_with_a_sentence(train_config: TrainConfig, one_process) -> None:
    wild = OptimizerConfig(learning_rate=1e30, warmup_steps=0)
    events = one_process.train(replace(train_config, optimizer=wild, max_bad_batches=3))
    assert "lower optimizer.learning_rate" in final_state(events).stopped


def test_a_preemption_notice_brings_one_checkpoint(
    train_config: TrainConfig, one_process, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is written at the first look after the notice, and not once more at each of the later looks."""
    monkeypatch.setattr("gwm.training.steps.LOOK_EVERY_STEPS", 3)
    config = replace(train_config, num_steps=11, checkpoint_every_steps=1000)
    one_process.notice = "node 0 will be taken away"
    one_process.interrupt(config, in_step=10)
    (checkpoint,) = Path(config.output, "training").iterdir()
    assert checkpoint.name.startswith("step_000000003-")
    events = one_process.train(config)
    assert next(event for event in events if "values" in event)["values"]["step"] == 4


def test_training_starts_from_a_given_model(
    train_config: TrainConfig, maskformer: SegmenterConfig, one_process
) -> None:
    """Its weights, the frozen backbone's too; the weights that the configuration names are not looked for."""
    first = replace(train_config, segmenter=maskformer, num_steps=1, output=train_config.output + "-first")
    one_process.train(first)
    elsewhere = replace(maskformer, backbone=replace(maskformer.backbone, weights="/nowhere/weights.pth"))
    config = replace(first, segmenter=elsewhere, initial_model=first.output, output=train_config.output)
    flow, model = open_flow_dataset(config.flow), Model.open(first.output)
    job = loop.TrainJob(config=config, flow=flow, events=Listener(lambda _: None), model=model)
    loop.train_worker(job, loop.Ranks())
    trained, given = weights_of(config), weights_of(first)
    changed = {name.partition(".")[0] for name in given if not torch.equal(trained[name], given[name])}
    assert changed == {"head"}
