"""What a message advises is done, with the options that the message itself names, and it helps."""

import json
import re
import tarfile
from collections.abc import Callable
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any

import cv2
import pytest
from ray.exceptions import OutOfMemoryError

from gwm.cli.jobs import job_name
from gwm.cli.main import main
from gwm.cli.schema import CONFIGS, SERVERS
from gwm.commands.segment import segment
from gwm.commands.train import train
from gwm.common.console import say_once
from gwm.common.errors import DONE, FAILED, PARTIAL
from gwm.config import SegmentConfig, TrainConfig
from gwm.engine.failures import failure_sentence
from gwm.engine.resolve import resolve
from gwm.extras.demo.scenes import render_scene, write_video
from gwm.masks.write_mask_shard import WriteMaskShard
from gwm.resume.verify import verify
from tests.helpers.advice import messages, options_of, takes

Say = Callable[..., str]
OUT_OF_MEMORY = str(failure_sentence(OutOfMemoryError("")))


@pytest.fixture
def said(
    without_ray: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> Say:
    """Runs a command in a folder of its own; all that it has printed."""
    monkeypatch.chdir(tmp_path)

    def run(*arguments: str, code: int = DONE) -> str:
        capfd.readouterr()
        assert main(arguments) == code
        return "".join(capfd.readouterr())

    return run


def advised(message: str) -> list[str]:
    options = re.findall(r"\b[a-z_.]+=\w+", message.partition("gwm: ")[2])
    return [option for option in options if not option.startswith("device=")]


def test_each_message_names_options_that_its_commands_take_or_says_which_command_does() -> None:
    named = [(message, option) for message in messages() for option in message.options()]
    assert len(named) > 150
    assert not [
        f"gwm {command} refuses {option}, and {message.path} says: {message.text}"
        for message, option in named
        if not any(option in options_of(other) for other in message.commands())
        for command in message.printed_by(option)
        if option not in options_of(command)
    ]


def test_each_value_that_a_message_advises_is_one_of_its_option() -> None:
    words = {
        (option, value)
        for message in messages()
        for option, value in re.findall(r"(?<![\w.}])([a-z_.]+)=([a-z0-9][\w/]*)(?![\w/{])", message.text)
        if option in message.options()
    }
    assert len(words) > 30
    for option, value in words:
        assert any(takes(command, option, value) for command in (*CONFIGS, *SERVERS)), f"{option}={value}"


def test_each_flag_that_a_message_advises_is_one_of_its_command(said: Say) -> None:
    pattern = r"\bgwm ([a-z]+)(?: [A-Z{}]+)? (--[a-z-]+)"
    flags = {each for message in messages() for each in re.findall(pattern, message.text)}
    assert ("verify", "--repair") in flags
    for command, flag in flags:
        assert flag in said(command, "--help")


@pytest.mark.parametrize(
    "words",
    ["prepare a b c", "train a b c", "export a b c", "prepare a --model m", "export a b --device cpu"],
)
def test_a_mistyped_command_is_not_advised_an_option_of_another(words: str, said: Say) -> None:
    named = re.findall(r"([a-z_.]+)=", said(*words.split(), code=FAILED))
    assert {*named} <= options_of(words.split(maxsplit=1)[0])


def test_commands_that_list_inputs_beside_the_jobs_advise_none_of_their_options(
    said: Say, make_frame_folder: Any, tiny_model: str
) -> None:
    """Of these inputs, gwm segment names its options frames and keep_columns."""
    make_frame_folder("walk", num_frames=4)
    Path("videos/metadata.csv").write_text("file_name,label\nwalk,a\n")
    said("segment", "videos", "masks", f"model={tiny_model}", "write_files=false", "report.num_samples=0")
    for words in (
        ["export", "masks", "truth", "format=davis"],
        ["export", "masks", "events.csv"],
        ["evaluate", "masks", "truth", "report.num_samples=0"],
        ["evaluate", tiny_model, "truth", "images=videos", "output=scores", "report.num_samples=0"],
    ):
        say_once.cache_clear()
        lines = [line for line in said(*words).splitlines() if line.startswith("gwm: ")]
        assert {*re.findall(r"([a-z_.]+)=", " ".join(lines))} <= options_of(words[0])


def stop_after(num_shards: int, config: SegmentConfig) -> None:
    write, calls = WriteMaskShard.work, count()

    def work(self: WriteMaskShard, unit: Any) -> Any:
        if next(calls) == num_shards:
            raise KeyboardInterrupt
        return write(self, unit)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(WriteMaskShard, "work", work)
        with pytest.raises(KeyboardInterrupt):
            segment(config)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["photographs", "videos", "archives"])
def test_after_out_of_memory_segment_goes_on_with_smaller_chunks_and_batches(
    kind: str, segment_stages: Any, make_video: Any, without_ray: None, tmp_path: Path
) -> None:
    """Three inputs of 24 images each; it is stopped twice inside one, and takes three sizes."""
    assert "for gwm segment with a lower batch_size or chunk_images" in OUT_OF_MEMORY
    folder = tmp_path / "videos"
    folder.mkdir()
    frames = render_scene(0, num_frames=24, height_px=48, width_px=64).frames
    for name in "abc":
        if kind == "videos":
            make_video(f"{name}.mp4", num_frames=24)
            continue
        files = [(folder if kind == "photographs" else tmp_path) / f"{name}{n}.png" for n in range(24)]
        for file, frame in zip(files, frames, strict=True):
            cv2.imwrite(str(file), frame)
        if kind == "archives":
            with tarfile.open(folder / f"{name}.tar", "w") as archive:
                for file in files:
                    archive.add(file, file.name)
    config = segment_stages.config(chunk_images=8, batch_size=4, frames=False)
    stop_after(1, config)
    stop_after(3, replace(config, chunk_images=6, batch_size=2))
    finished = {path: path.read_bytes() for path in Path(config.output, "shards").iterdir()}
    summary = segment(replace(config, chunk_images=3, batch_size=1))

    assert {path: path.read_bytes() for path in finished} == finished
    assert len(segment_stages.masks(config)) == summary["dataset"]["num_rows"] == 72  # each once
    assert summary["units"]["done"] == {"photographs": 16}.get(kind, 3 + 8)
    assert verify(config.output) == []
    assert segment(config)["units"]["done"] == 0


def test_submissions_that_differ_only_in_sizes_are_one_job() -> None:
    config = SegmentConfig(images="s3://in", output="s3://out", model="builtin")
    assert job_name("segment", config) == job_name("segment", replace(config, chunk_images=8, batch_size=1))


def test_after_out_of_memory_training_and_flow_go_on_with_fewer_workers(
    train_config: TrainConfig, stages: Any, make_video: Any, without_ray: None
) -> None:
    assert "num_actors in placement, or num_workers of gwm train" in OUT_OF_MEMORY
    resolve("train", replace(train_config, num_steps=2, num_workers=2), None).begin()
    assert train(replace(train_config, num_steps=2))["units"]["done"] == 1

    make_video(num_frames=4)
    config = stages.config()
    stages.job(config)
    fewer = replace(config.placement, estimate_flow=replace(config.placement.estimate_flow, num_actors=None))
    assert [outcome.status for outcome in stages.run(replace(config, placement=fewer))] == ["done"]


def test_motionless_videos_get_their_flow(said: Say) -> None:
    write_video("still.mp4", render_scene(0, num_frames=1, height_px=48, width_px=64).frames.repeat(6, 0))
    command = ("prepare", "still.mp4", "flow", "estimate_flow.estimator=dis")
    message = said(*command, code=FAILED).splitlines()[-1]
    assert json.loads(said(*command, *advised(message)).splitlines()[0])["rows"] == 6


def test_a_limit_that_a_reason_names_can_be_raised(said: Say, make_video: Any, tiny_model: str) -> None:
    command = ("segment", str(make_video(num_frames=4)), "masks", f"model={tiny_model}", "write_files=false")
    said(*command, "decode.timeout_s=0.000001", code=PARTIAL)
    (record,) = Path("masks/quarantine").iterdir()
    assert "decode.timeout_s" in json.loads(record.read_text())["reason"]
    said(*command, "decode.timeout_s=600", "retry_quarantined=true")
    assert json.loads(Path("masks/summary.json").read_text())["images"] == 4


def test_frames_that_were_taken_for_a_video_become_photographs(
    said: Say, make_frame_folder: Any, tiny_model: str
) -> None:
    command = ("segment", str(make_frame_folder("guessed", num_frames=4)), "masks", f"model={tiny_model}")
    (message,) = (line for line in said(*command).splitlines() if "counted as a video" in line)
    said(*command, *advised(message))
    assert json.loads(Path("masks/summary.json").read_text())["dataset"]["num_photographs"] == 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "wrong"),
    [("prepare", "estimate_flow.estimator=raft_large"), ("adapt", "estimator=raft_large")],
)
def test_weights_of_the_other_raft_name_an_option_of_the_command_itself(
    command: str,
    wrong: str,
    said: Say,
    make_video: Any,
    tiny_model: str,
    test_data: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("GWM_RAFT_WEIGHTS", str(test_data / "weights/raft-small.pth"))
    quick = {"prepare": ["estimate_flow.gaps=1"], "adapt": [f"model={tiny_model}", "num_steps=1"]}[command]
    arguments = (command, str(make_video(num_frames=2)), "out", *quick)
    message = said(*arguments, wrong, code=FAILED).splitlines()[-1]
    said(*arguments, *advised(message))
