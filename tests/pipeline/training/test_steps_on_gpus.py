"""On a pretended GPU, a training replays its recorded step without waiting, and still notices bad batches."""

from dataclasses import replace
from pathlib import Path

import pytest

from gwm.config import TrainConfig
from gwm.training import device_frames
from gwm.training.ranks import Ranks
from tests.helpers.gpu_training import assert_replayed_without_waits, job_of, train_on_gpu

pytestmark = [pytest.mark.variant, pytest.mark.usefixtures("without_ray")]


@pytest.mark.parametrize("memory_share", [device_frames.MEMORY_SHARE, 0])
def test_a_step_that_logs_nothing_does_not_wait_whether_or_not_its_frames_are_kept(
    memory_share: float, train_config: TrainConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(device_frames, "MEMORY_SHARE", memory_share)
    steps, events = train_on_gpu(job_of(replace(train_config, num_steps=6, log_every_steps=4)), Ranks())
    assert_replayed_without_waits(steps)
    assert [entry["step"] for entry in events[-1]["state"].history] == [4, 6]


def test_bad_batches_are_counted_and_named_as_on_a_cpu(
    train_config: TrainConfig, one_process, poisoned
) -> None:
    config = poisoned(train_config)
    on_cpu = one_process.train(replace(config, output=f"{config.output}-cpu"))[-1]["state"]
    bad = [int(entry["step"]) for entry in on_cpu.history if "loss" not in entry]
    _, events = train_on_gpu(
        job_of(replace(config, log_every_steps=100, max_bad_batches=len(bad) - 1)), Ranks()
    )
    assert events[-1]["state"].bad_batches == len(bad)
    assert f"the last was step {bad[-1]}," in events[-1]["state"].stopped
    assert not Path(config.output, "segmenter.json").exists()
