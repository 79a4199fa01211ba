"""Runs `gwm demo`: the README's three commands from videos to merged masks, on a Ray instance that the demo starts.

Ray Data computes RAFT's flow, Ray Train trains the default model with the quadratic loss on two workers, and Ray
Data segments with DINO merging. Each command is printed before it runs, and has a run in one MLflow store.
"""

import os
import shlex
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import joblib

from gwm.commands.prepare import prepare
from gwm.commands.segment import segment
from gwm.commands.train import train
from gwm.common.console import inform, version
from gwm.common.errors import GwmError
from gwm.common.load_config import load_config
from gwm.common.torch_setup import usable_gpus
from gwm.config import PrepareConfig, SegmentConfig, TrainConfig
from gwm.extras.demo.folder import check_folder
from gwm.extras.demo.inputs import INPUTS, VIDEOS, render_inputs
from gwm.extras.demo.networks import VALUES, Choice, flow_choice, segmenter_choice
from gwm.extras.demo.report import FLOW, MASKS, MODEL, write_results
from gwm.extras.demo.same_videos import refuse_other_videos
from gwm.extras.demo.sample import SAMPLE, write_sample
from gwm.formats import layouts
from gwm.formats.dataset import Dataset
from gwm.io import storage
from gwm.tracking.mlflow_run import EXPERIMENT_ID_VARIABLE

MAX_FRAMES = 160
"""The number of frames of a user's videos that get flow, as in the README."""
STORE = "mlflow/mlflow.db"
TRAINING_WORKERS = 2
JOBS = {
    "prepare": (prepare, PrepareConfig),
    "train": (train, TrainConfig),
    "segment": (segment, SegmentConfig),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Command:
    """A command of the demo (`gwm prepare`, `gwm train` or `gwm segment`), as a user would type it."""

    name: str
    paths: Mapping[str, str]
    """The input path and the output path, by their config keys."""
    config: str | None = None
    options: Sequence[str] = ()

    def __str__(self) -> str:
        are_plain = not any("=" in path or path.startswith("-") for path in self.paths.values())
        paths = self.paths.values() if are_plain else self._path_options()
        config = ["--config", self.config] if self.config else []
        return shlex.join(["gwm", self.name, *paths, *self.options, *config])

    def load(self) -> Any:
        """Returns the command's config, as the command line would build it."""
        _, config_class = JOBS[self.name]
        return load_config(config_class, self.config, [*self._path_options(), *self.options])

    def run(self) -> dict[str, Any]:
        """Prints the command and runs it; returns its summary."""
        inform(f"$ {self}")
        job, _ = JOBS[self.name]
        summary: dict[str, Any] = job(self.load())  # type: ignore[operator]
        return summary

    def _path_options(self) -> list[str]:
        return [f"{key}={path}" for key, path in self.paths.items()]


def demo(output: str, videos: str | None = None) -> dict[str, Any]:
    """Runs prepare, train and segment in `output`, writes report.html there, and returns a summary. A rerun resumes."""
    from gwm.engine.ray_start import own_ray  # Ray takes seconds to import

    if not storage.is_local(output):
        raise GwmError(f"The demo writes to a local folder, not to {output}.")
    began = time.monotonic()
    below = partial(storage.join, output)
    check_folder(output, {FLOW: layouts.FLOW, MODEL: layouts.TRAINING, MASKS: layouts.MASKS})
    flow = flow_choice(below(FLOW), are_rendered=videos is None)
    segmenter = segmenter_choice(below(MODEL), are_rendered=videos is None)
    commands = _commands(output, videos, flow, segmenter)
    preparing, training, segmenting = commands
    refuse_other_videos(preparing.load(), below(MODEL), are_rendered=videos is None)
    if videos is None:
        render_inputs(storage.absolute(output))

    store = Path(storage.absolute(below(STORE)))
    store.parent.mkdir(parents=True, exist_ok=True)
    tracking_uri = f"sqlite:///{store}"
    inform(f"$ export MLFLOW_TRACKING_URI={shlex.quote(tracking_uri)}")
    with _own_environment(tracking_uri), own_ray():
        summaries = {"prepare": preparing.run(), "train": training.run()}
        images = segmenting.paths["images"]
        if images == below(SAMPLE):
            write_sample(Dataset.read(below(FLOW), kind="flow"), images)
        summaries["segment"] = segmenting.run()

    facts = {"optical flow": flow.description, "segmenter": segmenter.description, "gwm": version()}
    return write_results(
        storage.absolute(output),
        storage.absolute(images),
        summaries,
        are_rendered=videos is None,
        typed=[str(command) for command in commands],
        open_mlflow=shlex.join(["mlflow", "ui", "--backend-store-uri", tracking_uri]),
        facts=facts,
        warning=" ".join(filter(None, (flow.warning, segmenter.warning))),
        began=began,
    )


def _commands(output: str, videos: str | None, flow: Choice, segmenter: Choice) -> list[Command]:
    """Returns the prepare, train and segment commands.

    The user's videos get the defaults, and rendered videos get configs with smaller sizes.
    """
    below = partial(storage.join, output)
    num_workers = min(TRAINING_WORKERS, usable_gpus() or joblib.cpu_count())
    return [
        Command(
            name="prepare",
            paths={"videos": videos or below(INPUTS, VIDEOS), "output": below(FLOW)},
            config=None if videos else f"{VALUES}/prepare.yaml",
            options=[f"max_frames={MAX_FRAMES}", *flow.options],
        ),
        Command(
            name="train",
            paths={"flow": below(FLOW), "output": below(MODEL)},
            config=None if videos else f"{VALUES}/{segmenter.config}",
            options=[f"num_workers={num_workers}"],
        ),
        _segment_command(output, videos),
    ]


def _segment_command(output: str, videos: str | None) -> Command:
    """Returns the command that segments all rendered inputs, or a sample of the user's videos."""
    below = partial(storage.join, output)
    options = [f"model={below(MODEL)}", "write_segments=true"]
    if videos:
        options.append("frames=false")
    paths = {"images": below(SAMPLE if videos else INPUTS), "output": below(MASKS)}
    return Command(name="segment", paths=paths, options=options)


@contextmanager
def _own_environment(tracking_uri: str) -> Iterator[None]:
    """Temporarily points MLflow at the demo's store, and unsets any experiment ID from the user's environment."""
    names = ("MLFLOW_TRACKING_URI", EXPERIMENT_ID_VARIABLE)
    users = {name: os.environ.pop(name) for name in names if name in os.environ}
    os.environ["MLFLOW_TRACKING_URI"] = tracking_uri
    try:
        yield
    finally:
        del os.environ["MLFLOW_TRACKING_URI"]
        os.environ.update(users)
