"""One tour: every command once, on a bucket, as a user gives it; test_tour.py looks at what it left.

It prepares flow with a frame budget, trains the default model with two workers, and segments with it, on a real Ray.
A broken video lies among the others, MLflow is a real server, and secrets are planted wherever a user can put them.
"""

import io
import json
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, redirect_stderr, redirect_stdout
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import fsspec
import pytest

from gwm.cli.main import main
from gwm.extras.demo.scenes import render_scene, write_davis_layout, write_video
from gwm.io import storage
from gwm.training import label_job, label_store
from tests.helpers import default_model, few_workers

SEQUENCES = ("blackswan", "camel")
NUM_FRAMES = 10
NUM_CLIPS, CLIP_FRAMES = 4, 3
"""What the frame budget buys. Ray gets units in pages of 1, 1, 2, ...: so four are the fewest that share a page."""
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
    label_pages: Counter[int] = field(default_factory=Counter)
    """The number of units on each page that the label stage got, by the position of the page."""
    label_files: list[list[str]] = field(default_factory=list)
    """The files of pseudo-labels before the ranks started, and after they ended."""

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
    return {
        "prepare": [
            *(tour.at("videos/"), tour.at("flow"), f"max_frames={NUM_CLIPS * CLIP_FRAMES}"),
            f"decode.clip_frames={CLIP_FRAMES}",
            *(
                "estimate_flow.estimator=dis",
                f"estimate_flow.weights={WEIGHTS}",
                *few_workers.WORDS["prepare"],
            ),
        ],
        "train": [
            *(tour.at("flow"), tour.at("model"), *default_model.OPTIONS, "num_workers=2"),
            *("log_every_steps=2", "checkpoint_every_steps=2", "picture_every_steps=4"),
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


@contextmanager
def watched_labelling(tour: Tour) -> Iterator[None]:
    """Makes each shard a unit of the label stage, and notes the stage's pages and the files of labels."""
    from gwm.engine import feed  # both import Ray, which most tests do not need
    from gwm.training import on_ray

    note_result, train_on_ray = feed.Feed.note_result, on_ray.train_on_ray

    def noted(stream: feed.Feed, position: int) -> None:
        tour.label_pages[position] += 1
        note_result(stream, position)

    def train(job: Any) -> None:
        tour.label_files.append(sorted(tour.files(f"model/{label_store.FOLDER}")))
        train_on_ray(job)
        tour.label_files.append(sorted(tour.files(f"model/{label_store.FOLDER}")))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(label_job, "UNIT_FRAMES", 1)
        patch.setattr(label_job, "is_one_machine", lambda _: False)  # which may do without the stage
        patch.setattr(feed, "PAGE_S", float("inf"))  # or a busy machine would end a page early
        patch.setattr(feed.Feed, "note_result", noted)
        patch.setattr(on_ray, "train_on_ray", train)
        yield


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
            with watched_labelling(tour) if command == "train" else nullcontext():
                tour.first[command] = answer(command, *given, *(tracking if command != "export" else ()))
        tour.left.update(tour.files())
        patch.setitem(sys.modules, "ray", None)  # a rerun with nothing to do needs no workers
        for command in ("prepare", "train", "segment"):
            tour.again[command] = answer(command, *words(tour)[command], *tracking)
    return tour
