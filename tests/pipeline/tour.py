"""One tour: every command once, on a bucket, as a user gives it; test_tour.py and test_guides.py look at what it left.

A broken video lies among the others, MLflow is a real server, and secrets are planted wherever a user can put them.
"""

import io
import json
import sys
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import fsspec
import pytest

from gwm.cli.main import main
from gwm.extras.demo.scenes import render_scene, write_davis_layout, write_video
from gwm.io import storage
from tests import few_workers

SEQUENCES = ("blackswan", "camel")
NUM_FRAMES = 10
EXPERIMENT = "tour"
SECRETS = {name: f"canary-{name}" for name in ("user", "password", "query", "mlflow", "hub")}
ENVIRONMENT = {"MLFLOW_TRACKING_TOKEN": SECRETS["mlflow"], "HF_TOKEN": SECRETS["hub"]}
USER = f"{SECRETS['user']}:{SECRETS['password']}@"
WEIGHTS = f"https://{USER}127.0.0.1:9/net.pth?token={SECRETS['query']}"
"""Named in a configuration that does not need it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    """What a command gave back."""

    code: int
    out: str
    err: str

    @property
    def summary(self) -> dict[str, Any]:
        """The line of JSON that ends a command's output."""
        return json.loads(self.out.splitlines()[-1])  # type: ignore[no-any-return]


@dataclass(frozen=True, slots=True, kw_only=True)
class Tour:
    """Where it went, and what the commands answered."""

    root: str
    material: Path
    """The same inputs on the local disk."""
    first: dict[str, Answer] = field(default_factory=dict)
    left: dict[str, bytes] = field(default_factory=dict)
    """Every file after that."""
    again: dict[str, Answer] = field(default_factory=dict)

    def at(self, name: str) -> str:
        """A place in the bucket."""
        return storage.join(self.root, name)

    def files(self, folder: str = "") -> dict[str, bytes]:
        """Every file below a folder of the bucket, by its path."""
        url = storage.join(self.root, folder) if folder else self.root
        return {storage.relative(file, url): storage.read_bytes(file) for file in storage.list_files(url)}


def render_inputs(folder: Path) -> Path:
    """Two scenes as videos and in the folders of DAVIS, and a video that is none."""
    size = {"num_frames": NUM_FRAMES, "height_px": 64, "width_px": 112}
    scenes = {name: render_scene(seed, **size) for seed, name in enumerate(SEQUENCES)}
    (folder / "videos").mkdir()
    for name, scene in scenes.items():
        write_video(folder / "videos" / f"{name}.mp4", scene.frames)
    (folder / "videos" / "broken.mp4").write_bytes(b"not a video")
    write_davis_layout(folder / "DAVIS", scenes)
    return folder


def words(tour: Tour) -> dict[str, list[str]]:
    """The words of each command."""
    unet = ("architecture=unet", "num_masks=3", "height_px=48", "width_px=80", "hidden_channels=8")
    return {
        "prepare": [
            *(tour.at("videos/"), tour.at("flow"), "decode.clip_frames=6"),
            *(
                "estimate_flow.estimator=dis",
                f"estimate_flow.weights={WEIGHTS}",
                *few_workers.WORDS["prepare"],
            ),
        ],
        "train": [
            *(tour.at("flow"), tour.at("model"), *(f"segmenter.{word}" for word in unet)),
            *("num_steps=4", "batch_size=2", "log_every_steps=2", "checkpoint_every_steps=2"),
            *("num_workers=2", "picture_every_steps=4", "placement.train_worker.num_cpus=0.5"),
        ],
        "segment": [
            *(tour.at("videos"), tour.at("masks"), f"model={tour.at('model')}"),
            *("chunk_images=8", "batch_size=4", "write_files=true", *few_workers.WORDS["segment"]),
        ],
        "evaluate": [
            *(tour.at("masks"), tour.at("DAVIS"), "protocol=official"),
            *(f"output={tour.at('scores')}", *few_workers.WORDS["evaluate"]),
        ],
        "export": [tour.at("masks"), tour.at("coco.json")],
    }


def answer(command: str, *given: str) -> Answer:
    """Runs a command in this process, as the command line does."""
    with redirect_stdout(io.StringIO()) as out, redirect_stderr(io.StringIO()) as err:
        code = main([command, *given])
    return Answer(code=code, out=out.getvalue(), err=err.getvalue())


def take(bucket: str, mlflow_server: str, folder: Path) -> Tour:
    """Runs all commands, and those that write units once more."""
    tour = Tour(root=storage.join(bucket, "project"), material=render_inputs(folder))
    fsspec.filesystem("s3").put(f"{folder}/", f"{tour.root}/", recursive=True)
    server = mlflow_server.replace("://", f"://{USER}")
    tracking = (f"tracking.uri={server}", f"tracking.experiment={EXPERIMENT}")
    with pytest.MonkeyPatch.context() as patch:
        for name, value in ENVIRONMENT.items():
            patch.setenv(name, value)
        for command, given in words(tour).items():
            tour.first[command] = answer(command, *given, *(tracking if command != "export" else ()))
        tour.left.update(tour.files())
        patch.setitem(sys.modules, "ray", None)  # a rerun with nothing to do needs no workers
        for command in ("prepare", "train", "segment"):
            tour.again[command] = answer(command, *words(tour)[command], *tracking)
    return tour
