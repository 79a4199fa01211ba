"""After any history of jobs, readers accept an output exactly if no listed input lacks its result or failure."""

import os
import random
import re
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context
from itertools import count
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pyarrow as pa
import pytest

from gwm.cli.status import output_status
from gwm.cli.unfinished import wait_for_output
from gwm.commands.segment import segment
from gwm.common.errors import GwmError
from gwm.config import ReportConfig, SegmentConfig, TrackingConfig
from gwm.engine import liveness
from gwm.engine.marking import JobMark, accept_inputs, marked
from gwm.formats import manifest
from gwm.formats.dataset import Dataset, unit_id
from gwm.formats.job_states import FOLDER
from gwm.formats.model_kinds import KINDS
from gwm.inputs.checksums import checksum
from gwm.resume.to_do import JobInputs
from gwm.resume.units import Input
from tests.helpers import toy_model

pytestmark = pytest.mark.usefixtures("without_ray")

Command = Callable[[SegmentConfig], Any]
PARTS = [None, "1/2", "2/2", "1/2", "2/2", "1/3", "2/3", "3/3"]


def stand_in(config: SegmentConfig) -> None:
    """Does what gwm segment does to its output, but writes rows without masks."""
    with marked("segment", config):
        inputs = JobInputs(config)
        next(iter(inputs), None)
        output = Dataset.open(config.output, kind="masks", values={"images": config.images}, root=inputs.root)
        accept_inputs(inputs)
        for work in inputs.to_do(output, inputs.take_up(output), tidy=True):
            if isinstance(work, Input):
                names = [source.name for source in work.sources]
                keys = b"".join(manifest.input_key(each.name, each.size_bytes) for each in work.sources)
                versions = manifest.input_versions(map(checksum, work.sources), work.sources)
                metadata = {**manifest.shard_metadata(keys, 0, versions), b"source": work.name}
                entry = output.write_shard(unit_id(*names), pa.table({"source": names}, metadata=metadata))
                manifest.write_part(output.url, [entry])


class History:
    """Images in `in`, their masks in `masks`, and what is true of them, which is followed without gwm's states."""

    def __init__(self, command: Command, dead_pid: int) -> None:
        self._command = command
        self._dead_pid = dead_pid
        self._numbers = count(1)
        self.images: dict[str, int] = {}
        """The version of each image, by its name."""
        self.listed: dict[str, int] = {}
        self.processed: dict[str, int] = {}
        Path("in").mkdir()

    def write_image(self, name: str | None = None, *, is_broken: bool = False) -> None:
        """Adds an image, or replaces one by another of the same size."""
        number = next(self._numbers)
        name = name or f"{number * 7919:x}x.bmp"
        content = cv2.imencode(".bmp", np.full((8, 8, 3), number, np.uint8))[1].tobytes()
        Path("in", name).write_bytes(content[::-1] if is_broken else content)
        os.utime(Path("in", name), (number, number))
        self.images[name] = number

    def delete_image(self, name: str) -> None:
        Path("in", name).unlink()
        del self.images[name]

    def run(self, part: str | None, *, kill_after: int | None = None) -> None:
        """Runs the job. It is killed if it is about to write more than `kill_after` shards."""
        write_shard, written = Dataset.write_shard, count()

        def write(output: Dataset, unit: str, table: pa.Table, **options: Any) -> Any:
            names = table["source"].to_pylist()
            if not output.is_done(unit):  # else it takes outdated rows out
                if next(written) == kill_after:
                    raise SystemExit
                self.processed |= {name: self.images[name] for name in names}
            return write_shard(output, unit, table, **options)

        self.listed = {**self.images}
        with self._stopping(is_killed=True) as patch:
            patch.setattr(Dataset, "write_shard", write)
            self._command(config_of("in", part))

    def stop_in(self, step: str, images: str, part: str | None, *, is_killed: bool) -> None:
        """Stops a job by a kill or by Ctrl-C, when it reaches a method of its inputs."""

        def stop(*_: Any, **__: Any) -> None:
            raise SystemExit

        with self._stopping(is_killed=is_killed) as patch:
            patch.setattr(JobInputs, step, stop)
            self._command(config_of(images, part))

    def mistype(self, part: str | None) -> None:
        with pytest.raises(GwmError):
            self._command(config_of("mistyped", part))

    @contextmanager
    def _stopping(self, *, is_killed: bool) -> Iterator[pytest.MonkeyPatch]:
        with pytest.MonkeyPatch.context() as patch, suppress(SystemExit):
            if is_killed:
                sign = liveness.sign_of_life
                patch.setattr(liveness, "sign_of_life", lambda: sign() | {"pid": self._dead_pid})
                patch.setattr(JobMark, "fail", lambda mark: mark._is_over.set())
            yield patch

    @property
    def is_complete(self) -> bool:
        return self.listed.items() <= self.processed.items()


def config_of(images: str, part: str | None) -> SegmentConfig:
    return SegmentConfig(
        images=images,
        output="masks",
        model="model",
        part=part,
        chunk_images=2,
        write_files=False,
        report=ReportConfig(num_samples=0),
        tracking=TrackingConfig(uri="none"),
    )


def refusal() -> str:
    """Returns why readers refuse the masks, if they do. `gwm status` must agree."""
    said = ""
    try:
        wait_for_output("masks", allow_unfinished=False)
    except GwmError as error:
        said = str(error)
    assert ({line["state"] for line in output_status("masks")} == {"finished"}) == (not said)
    return said


def follow_advice(history: History) -> None:
    """Runs each job that a refusal names, which is then named no more."""
    advised = []
    while said := refusal():
        found = re.search(r"gwm segment of \S+/in(?: with part=(\S+))? .*: run that command", said)
        assert found, said
        assert found[1] not in advised
        advised.append(found[1])
        history.run(found[1])


@pytest.fixture
def history(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> History:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(KINDS, toy_model.KEY, "tests.helpers.toy_model")
    toy_model.save(tmp_path / "model", "foreground")
    with subprocess.Popen(["true"]) as ended:
        pass
    made = History(getattr(request, "param", stand_in), ended.pid)
    for _ in range(8):
        made.write_image()
    return made


def change_inputs(history: History, chance: random.Random) -> None:
    known = chance.choice([*history.images])
    match chance.choice(["add", "add", "add", "break", "replace", "touch", "delete"]):
        case "add":
            for _ in range(chance.randint(1, 4)):
                history.write_image()
        case "break":
            history.write_image(is_broken=True)
        case "replace":
            history.write_image(known)
        case "touch":
            Path("in", known).touch()
        case "delete" if len(history.images) > 1:
            history.delete_image(known)


def take_step(history: History, chance: random.Random) -> None:
    part, is_killed = chance.choice(PARTS), chance.random() < 0.5
    match chance.choice(
        ["run"] * 4 + ["change"] * 3 + ["kill", "kill", "checks", "start", "mistype", "advice"]
    ):
        case "run":
            history.run(part)
        case "change":
            change_inputs(history, chance)
        case "kill":
            history.run(part, kill_after=chance.randrange(2))
        case "checks":
            history.stop_in("__init__", chance.choice(["in", "wrong"]), part, is_killed=is_killed)
        case "start":
            history.stop_in("to_do", "in", part, is_killed=is_killed)
        case "mistype":
            history.mistype(part)
        case "advice":
            follow_advice(history)


@pytest.mark.parametrize(
    ("history", "seed"),
    [
        *((stand_in, seed) for seed in range(2)),
        *(pytest.param(stand_in, seed, marks=pytest.mark.variant) for seed in range(2, 12)),
        *(pytest.param(segment, seed, marks=pytest.mark.variant) for seed in range(2)),
    ],
    indirect=["history"],
)
def test_readers_accept_exactly_the_complete_outputs_of_random_histories(history: History, seed: int) -> None:
    chance = random.Random(seed)
    history.run(chance.choice(PARTS))
    for step in range(40):
        assert (not refusal()) == history.is_complete, step
        take_step(history, chance)
    follow_advice(history)
    assert history.is_complete


@pytest.mark.parametrize("history", [segment], indirect=True)
@pytest.mark.parametrize("repeated", ["1/2", "2/2"])
def test_a_repeated_part_changes_nothing_and_new_inputs_need_all_parts(
    history: History, repeated: str
) -> None:
    for part in ("1/2", "2/2", repeated):
        history.run(part)
    assert not refusal()
    for _ in range(8):
        history.write_image()
    history.run("1/2")
    assert "with part=2/2 has yet to run" in refusal()
    history.run("2/2")
    assert not refusal()
    assert sum(entry.num_rows for entry in Dataset(url="masks").entries()) == 16


@pytest.mark.parametrize(
    "content", [b"", b"{", b"[]", b"{}", b'{"command": "segment", "state": 3}', b"\xff\0"]
)
@pytest.mark.parametrize("kill_after", [None, 0])
def test_an_unreadable_state_is_not_a_finished_one(
    history: History, content: bytes, kill_after: int | None
) -> None:
    history.run(None, kill_after=kill_after)
    (state,) = Path("masks", FOLDER).iterdir()
    state.write_bytes(content)
    assert f"{state.name}): delete that file and run the job again" in refusal()
    if kill_after is None:  # the rerun alone is enough, too
        state.unlink()
    history.run(None)
    assert not refusal()


def test_a_part_that_ran_before_an_interrupted_job_has_not_done_its_work(history: History) -> None:
    history.run("1/2")
    Path("in/day").mkdir()
    for number in range(8):
        history.write_image(f"day/{number * 7919:x}x.bmp")
    history.stop_in("to_do", "in/day", None, is_killed=True)
    assert "in/day was interrupted" in refusal()
    history.run("2/2")
    assert "with part=1/2 has yet to run" in refusal()
    history.run("1/2")
    assert not refusal()


def test_simultaneous_parts_finish_in_any_order_unless_one_has_missed_inputs(
    history: History, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run_together(*, is_added_between: bool) -> None:
        """Part 2 lists its inputs, and part 1 runs before it has written any mask."""
        write_shard = Dataset.write_shard

        def after_part_1(*given: Any) -> Any:
            monkeypatch.setattr(Dataset, "write_shard", write_shard)
            for _ in range(8 * is_added_between):
                history.write_image()
            Context().run(history.run, "1/2")
            return write_shard(*given)

        monkeypatch.setattr(Dataset, "write_shard", after_part_1)
        stand_in(config_of("in", "2/2"))

    run_together(is_added_between=False)
    assert not refusal()
    for _ in range(8):
        history.write_image()
    run_together(is_added_between=True)
    assert "with part=2/2 has yet to run" in refusal()
    history.run("2/2")
    assert not refusal()
