"""An option that a rerun leaves out keeps the value of the last run over the same inputs."""

from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest

from gwm.cli.command_line import left_out, read_command_line, read_config
from gwm.cli.main import main
from gwm.common.fingerprint import flatten
from gwm.common.load_config import as_yaml
from gwm.engine.marking import JobMark
from gwm.formats.dataset import Dataset
from gwm.formats.kept_options import kept_values
from tests.helpers.released import RELEASED, restore, restore_latest

pytestmark = pytest.mark.usefixtures("without_ray")


@pytest.fixture(autouse=True)
def _inputs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    restore_latest(tmp_path, ["videos", "scenes", "photos"])
    monkeypatch.chdir(tmp_path)


def begin(command: str, *options: str) -> dict[str, Any]:
    """The options with which a job begins in `out`."""
    objects = ["write_objects=true"] * (command == "segment")
    config = read_command_line(command, None, ["videos", "out", *objects, *options])
    mark = JobMark(command, "out", config)
    mark.begin()
    mark.finish()
    return flatten(config)


@pytest.mark.parametrize(
    ("command", "name", "value", "default"),
    [
        ("prepare", "max_frames", "8", "null"),
        ("prepare", "skip_motionless", "false", "true"),
        ("prepare", "frames", "true", "null"),
        ("segment", "decode.read_annotations", "true", "false"),
        ("segment", "tracks.num_objects", "2", "null"),
        ("segment", "events.max_pause_s", "5", "1"),
        ("segment", "clock.time_zone", "UTC", "null"),
        ("segment", "write_files", "false", "null"),
        ("segment", "cutouts", "true", "false"),
    ],
)
def test_an_option_that_is_left_out_keeps_its_value(
    command: str, name: str, value: str, default: str
) -> None:
    plain = begin(command)
    chosen = begin(command, f"{name}={value}")
    assert begin(command) == begin(command) == chosen != plain
    assert begin(command, f"{name}={default}") == begin(command) == plain


@pytest.mark.parametrize(
    ("command", "option"),
    [("segment", "frames=true"), ("segment", "decode.skip_noai=false"), ("prepare", "max_frames=8")],
)
def test_jobs_that_share_an_output_keep_their_own_options(command: str, option: str, tmp_path: Path) -> None:
    def options_of_rerun(inputs: str) -> dict[str, Any]:
        return kept_values(read_command_line(command, None, [inputs, "out"]))

    plain = options_of_rerun("scenes")
    kind: Any = "flow" if command == "prepare" else "masks"
    Dataset.open("out", kind=kind, values={"videos": "videos"}, root=str(tmp_path / "videos"))
    chosen = begin(command, option)
    assert options_of_rerun("scenes") == plain
    mark = JobMark(command, "out", read_command_line(command, None, ["scenes", "out"]))
    mark.begin()
    mark.finish()
    assert options_of_rerun("scenes") == plain
    assert plain != options_of_rerun("./videos/")
    assert options_of_rerun("./videos/").items() <= chosen.items()


def test_options_are_kept_when_the_inputs_have_moved() -> None:
    words = ["flow", "estimate_flow.estimator=dis", "decode.short_side_px=32", "tracking.uri=none"]
    assert main(["prepare", "scenes", *words, "max_frames=2"]) == 0
    Path("scenes").rename("moved")
    assert read_command_line("prepare", None, ["moved", *words]).max_frames == 2
    assert read_command_line("prepare", None, ["videos", *words]).max_frames is None


@pytest.mark.parametrize("iterations", [12, 6, "auto"])
def test_flow_keeps_its_iterations_and_refuses_others(
    iterations: int | str, capsys: pytest.CaptureFixture[str]
) -> None:
    words = ["prepare", "scenes", "flow", "estimate_flow.estimator=dis", "decode.short_side_px=32"]
    words.append("tracking.uri=none")
    assert main([*words, "max_frames=2", f"estimate_flow.iterations={iterations}"]) == 0
    assert main([*words, "max_frames=4"]) == 0
    flow = Dataset.read("flow", kind="flow")
    assert len(flow.table()) == 4
    made_with = {pq.read_schema(shard).metadata[b"iterations"] for shard in Path("flow/shards").iterdir()}
    assert made_with == {str(iterations).encode()}
    assert main([*words, "estimate_flow.iterations=4"]) != 0
    assert f"with estimate_flow.iterations={iterations}, not 4" in capsys.readouterr().err


def test_the_options_that_jobs_once_shared_stay_with_those_jobs(tmp_path: Path) -> None:
    def options_of_reruns() -> list[tuple[bool | None, bool | None]]:
        jobs = ("days/day1", "days/day2", "photos")
        configs = (read_command_line("segment", None, [inputs, "shared"]) for inputs in jobs)
        return [(config.frames, config.write_files) for config in configs]

    restore_latest(tmp_path, ["days"])
    restore(RELEASED / "ae297cf5/shared", "shared", made_in="/tmp/released-ae297cf5", root=str(tmp_path))
    assert options_of_reruns() == [(None, False), (True, False), (None, None)]
    mark = JobMark("segment", "shared", read_command_line("segment", None, ["days/day1", "shared"]))
    mark.begin()
    mark.finish()
    assert options_of_reruns() == [(None, False), (True, False), (None, None)]


def test_a_default_counts_as_given_in_a_file_and_in_python() -> None:
    Path("plain.yaml").write_text("tracks:\n  num_objects: null\n")
    begin("segment", "tracks.num_objects=2", "cutouts=true", "prune=true")
    config = read_config(
        "segment",
        "plain.yaml",
        ["write_objects=true"],
        {"images": "videos", "output": "out", "cutouts": False},
    )
    assert (config.tracks.num_objects, config.cutouts, config.prune) == (None, False, False)


def test_a_submitted_config_leaves_out_what_the_user_has(tmp_path: Path) -> None:
    begin("segment", "tracks.num_objects=2", "cutouts=true")
    words = ["videos", "out", "write_objects=true", "cutouts=false"]
    submitted = read_command_line("segment", None, words, is_here=False)
    (tmp_path / "job.yaml").write_text(
        as_yaml(submitted, without=left_out("segment", submitted, None, words))
    )
    config = read_command_line("segment", "job.yaml", [])
    assert (config.tracks.num_objects, config.cutouts) == (2, False)
