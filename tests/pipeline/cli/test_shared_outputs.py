"""An output is finished only if every job that writes it is, and a user can get out of every other state."""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from gwm.cli import status, unfinished
from gwm.cli.main import main
from gwm.common.errors import GwmError
from gwm.engine.marking import JobMark
from gwm.engine.progress import UnitTotals
from gwm.engine.workload import Workload
from gwm.formats.dataset import Dataset
from gwm.formats.job_states import delete_states, read_states, write_state
from gwm.formats.manifest import name_hash
from gwm.io import listing, storage
from tests.helpers.fault_proxy import Faults, fault_proxy
from tests.helpers.paths import TESTS
from tests.helpers.released import restore
from tests.helpers.servers import Bucket

RELEASED = TESTS / "released/557ec1a1/jobs"
OPTIONS = ["estimate_flow.estimator=dis", "decode.short_side_px=32", "tracking.uri=none"]

pytestmark = pytest.mark.usefixtures("without_ray")


@dataclass
class Project:
    """Videos in `videos/a` and `videos/b`, and the flow that jobs write of them."""

    folder: Path
    flow: str

    def words(self, videos: str, *options: str) -> list[str]:
        return ["prepare", str(self.folder / "videos" / videos), self.flow, *OPTIONS, *options]

    def prepare(self, videos: str, *options: str) -> int:
        return main(self.words(videos, *options))

    def interrupt(self, videos: str, *options: str) -> None:
        def stop(*_: Any) -> None:
            raise KeyboardInterrupt

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(UnitTotals, "add", stop)
            assert self.prepare(videos, *options) == 130

    def start(self, how: str, videos: str, *options: str) -> subprocess.Popen[str]:
        words = [sys.executable, str(TESTS / "helpers/stopped_job.py"), how, *self.words(videos, *options)]
        return subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def kill(self, how: str, videos: str, *options: str) -> None:
        with self.start(how, videos, *options) as job:
            assert job.wait() == -9

    def add_video(self, name: str) -> None:
        shutil.copy(self.folder / "videos/b/6.mp4", self.folder / "videos" / name)

    def refusal(self) -> str:
        """Why a new training refuses the flow, if it does. `gwm status` must agree with it."""
        said = ""
        try:
            unfinished.wait_for_earlier_jobs(
                "train", SimpleNamespace(flow=self.flow, output=f"{self.folder}/new")
            )
        except GwmError as error:
            said = str(error)
        assert (set(self.states()) == {"finished"}) == (not said)
        return said

    def states(self) -> list[str]:
        return [line["state"] for line in status.output_status(self.flow)]


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Project:
    monkeypatch.setattr(unfinished, "SECONDS_BETWEEN_LOOKS", 0.01)
    monkeypatch.setattr(status, "SECONDS_BETWEEN_LOOKS", 0.01)
    shutil.copytree(RELEASED / "videos", tmp_path / "project/videos")
    return Project(tmp_path / "project", str(tmp_path / "project/flow"))


@pytest.fixture(params=["disk", pytest.param("s3", marks=pytest.mark.slow)])
def anywhere(project: Project, request: pytest.FixtureRequest) -> Project:
    if request.param == "s3":
        project.flow = f"{request.getfixturevalue('s3').url}/flow"
    return project


def test_a_finished_job_does_not_hide_an_interrupted_one(anywhere: Project) -> None:
    anywhere.interrupt("a")
    assert anywhere.prepare("b") == 0
    assert f"gwm prepare of {anywhere.folder}/videos/a was interrupted" in anywhere.refusal()
    assert sorted(anywhere.states()) == ["finished", "interrupted"]
    assert anywhere.prepare("a") == 0
    assert not anywhere.refusal()
    assert len(read_states(anywhere.flow)) == 2


@pytest.mark.slow
def test_a_killed_job_is_hidden_neither_by_its_former_run_nor_by_another_job(anywhere: Project) -> None:
    assert anywhere.prepare("a") == 0
    for name in ("a/8.mp4", "a/9.mp4"):
        anywhere.add_video(name)
    anywhere.kill("kill-in-checks", "b")
    assert not anywhere.refusal(), "it had not begun"
    anywhere.kill("kill", "a")
    assert "videos/a was interrupted" in anywhere.refusal()
    assert anywhere.prepare("b") == 0
    assert "videos/a was interrupted" in anywhere.refusal()
    assert anywhere.prepare("a") == 0
    assert not anywhere.refusal()


@pytest.mark.slow
def test_a_live_job_whose_clock_is_behind_is_waited_for_after_another_has_finished(
    anywhere: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    looks = []

    def look_and_release(url: str) -> Any:
        looks.append(url)
        if len(looks) == 5:
            print(file=job.stdin, flush=True)
        return read_states(url)

    with anywhere.start("pause", "a") as job:
        assert job.stdout is not None
        assert job.stdout.readline() == "paused\n"
        assert anywhere.prepare("b") == 0
        assert sorted(anywhere.states()) == ["finished", "running"]
        monkeypatch.setattr(unfinished, "read_states", look_and_release)
        assert not anywhere.refusal()
        assert len({entry.source for entry in Dataset(url=anywhere.flow).table()}) == 7


def test_new_inputs_need_the_parts_that_they_belong_to(anywhere: Project) -> None:
    for _ in range(2):
        assert anywhere.prepare("a", "part=1/2") == 0
        assert "with part=2/2 has yet to run" in anywhere.refusal()
        assert anywhere.states() == ["finished", "not started"]
        assert anywhere.prepare("a", "part=2/2") == 0
        assert not anywhere.refusal()
        for number in range(8, 12):
            anywhere.add_video(f"a/{number}.mp4")


def test_a_part_finds_a_video_of_another_that_is_half_done(project: Project) -> None:
    clips = "decode.clip_frames=2"
    assert project.prepare("a", clips) == 0
    assert project.prepare("a", clips, "part=1/2") == 0
    assert not project.refusal()
    flow = Dataset(url=project.flow)
    of_part_2 = (entry for entry in flow.entries() if name_hash(entry.source) % 2 and entry.video_units > 1)
    Path(flow.shard_url(next(of_part_2).unit)).unlink()
    assert project.prepare("a", clips, "part=1/2") == 0
    assert "with part=2/2 has yet to run" in project.refusal()


@pytest.mark.parametrize("is_repaired", [False, True])
def test_an_output_that_has_lost_a_shard_is_unfinished_until_its_job_has_run(
    anywhere: Project, is_repaired: bool
) -> None:
    assert anywhere.prepare("a") == 0
    shard = next(Dataset(url=anywhere.flow).shards())
    filesystem, path = storage.open_filesystem(shard)
    filesystem.rm_file(path)
    assert "it has lost 1 shard" in anywhere.refusal()
    if is_repaired:
        assert main(["verify", anywhere.flow, "--repair"]) == 0
        assert "was interrupted" in anywhere.refusal()
    assert anywhere.prepare("a") == 0
    assert not anywhere.refusal()


def test_a_repair_that_removes_a_shard_leaves_the_output_unfinished(project: Project) -> None:
    assert project.prepare("a") == 0
    os.truncate(next(Dataset(url=project.flow).shards()), 500)
    assert main(["verify", project.flow, "--repair"]) == 0
    assert "was interrupted" in project.refusal()


def test_a_lost_shard_whose_video_is_gone_is_forgotten_by_a_rerun(project: Project) -> None:
    assert project.prepare("a") == 0
    flow = Dataset(url=project.flow)
    name = flow.entries()[0].source
    (project.folder / "videos/a" / name).unlink()
    for entry in flow.entries():
        if entry.source == name:
            Path(flow.shard_url(entry.unit)).unlink()
    assert project.prepare("a") == 0
    assert not project.refusal()


@pytest.mark.parametrize("change", ["replaced", "pruned"])
def test_an_output_is_marked_before_it_loses_masks(
    change: str, project: Project, tiny_model: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    words = ["segment", f"{project.folder}/videos/a", project.flow, f"model={tiny_model}", "prune=true"]
    assert main(words) == 0
    video = min((project.folder / "videos/a").iterdir())
    video.unlink()
    if change == "replaced":
        project.add_video(f"a/{video.name}")
    monkeypatch.setattr(Workload, "left_of", lambda *_: Workload(is_small=lambda: True))  # as on a cluster
    states = []
    remove = Dataset.remove
    monkeypatch.setattr(Dataset, "remove", lambda *given: states.append(project.states()) or remove(*given))
    assert main(words) == 0
    assert states == [["running"]]


def test_a_part_that_has_listed_later_is_complete_although_the_other_ended_first(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    new = next(f"{number}.mp4" for number in range(10, 99) if name_hash(f"{number}.mp4") % 2)
    assert project.prepare("a", "part=1/2") == 0
    (first,) = read_states(project.flow)
    running = write_state(project.flow, replace(first, state="running"))
    project.add_video(f"a/{new}")
    finish = JobMark.finish

    def finish_second(mark: JobMark) -> None:
        write_state(project.flow, replace(first, file=running.file))
        finish(mark)

    monkeypatch.setattr(JobMark, "finish", finish_second)
    assert project.prepare("a", "part=2/2") == 0
    assert not project.refusal()


def test_a_row_of_totals_in_a_list_fails_alone(project: Project) -> None:
    (project.folder / "videos/list.csv").write_text("path,duration\nb/6.mp4,1\nTotal,1\n")
    assert project.prepare("list.csv") == 2
    assert [entry.source for entry in Dataset(url=project.flow).entries()] == ["b/6.mp4"]


def test_parts_that_share_a_frame_budget_may_be_repeated(project: Project) -> None:
    for part in "121":
        assert project.prepare("a", "max_frames=2", f"part={part}/2") == 0
    assert not project.refusal()


@pytest.mark.parametrize("reruns", ["2", "123", "321"])
def test_an_interrupted_part_is_resumed_alone_or_with_all_others(project: Project, reruns: str) -> None:
    clips = "decode.clip_frames=2"  # so that it is interrupted before its last one
    project.prepare("a", clips, "part=1/3")
    project.interrupt("a", clips, "part=2/3")
    project.prepare("a", clips, "part=3/3")
    assert "with part=2/3 was interrupted" in project.refusal()
    for part in reruns:
        assert project.prepare("a", clips, f"part={part}/3") == 0
    assert not project.refusal()


@pytest.mark.parametrize(
    ("interrupted", "later"),
    [
        ("a", [""]),
        ("a/*.mp4", ["a"]),
        ("a/1.mp4", ["a/*.mp4"]),
        ("a", [" part=1/2", " part=2/2"]),
        ("a part=1/2", ["a"]),
        ("a part=1/3", ["a part=2/2", "a part=1/2"]),
    ],
)
def test_a_later_job_that_includes_the_inputs_of_an_interrupted_one_takes_its_place(
    project: Project, interrupted: str, later: list[str]
) -> None:
    project.interrupt(*interrupted.split(" "))
    assert "was interrupted" in project.refusal()
    for job in later:
        assert "is unfinished" in project.refusal()
        assert project.prepare(*job.split(" ")) == 0
    assert not project.refusal()


@pytest.mark.parametrize(("interrupted", "later"), [("", "a"), ("a", "a/[12].mp4"), ("a/*.mp4", "a/1*")])
def test_a_job_with_fewer_inputs_does_not_but_the_user_can_give_it_up(
    project: Project, interrupted: str, later: str
) -> None:
    project.interrupt(interrupted)
    assert project.prepare(later) == 0
    Path(project.refusal().rpartition("delete ")[2].removesuffix(".")).unlink()
    assert not project.refusal()


@pytest.mark.parametrize("mistake", [["mistyped"], ["a/*.avi"], ["a", "decode.stride=2"]])
def test_a_refused_job_leaves_the_state_as_it_was(project: Project, mistake: list[str]) -> None:
    assert project.prepare("a") == 0
    before = read_states(project.flow)
    assert project.prepare(*mistake) == 1
    assert read_states(project.flow) == before


def test_a_refused_job_leaves_no_folder(project: Project) -> None:
    project.flow = f"{project.folder}/new/folder/flow"
    assert project.prepare("mistyped") == 1
    assert not (project.folder / "new").exists()


def test_an_interrupted_job_is_resumed_after_its_project_has_moved(project: Project) -> None:
    assert project.prepare("a") == 0
    project.interrupt("b")
    project.folder = project.folder.rename(project.folder.with_name("moved"))
    project.flow = str(project.folder / "flow")
    assert project.prepare("a") == 0
    assert f"{project.folder}/videos/b was interrupted" in project.refusal()
    assert project.prepare("b") == 0
    assert not project.refusal()


@pytest.fixture
def released(project: Project, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], Project]:
    """Gives the project one of the outputs that 557ec1a1 wrote on another machine."""
    monkeypatch.setattr(unfinished, "SILENT_AFTER_S", 0.05)
    monkeypatch.setattr(status, "WATCHED_S", 0.05)
    monkeypatch.setattr(status, "SILENT_AFTER_S", 0.0)

    def copy(name: str) -> Project:
        record = Path(shutil.copytree(RELEASED / name, project.flow), "dataset.json")
        record.write_text(record.read_text().replace("/tmp/jobs", str(project.folder)))
        return project

    return copy


@pytest.mark.parametrize("name", ["finished", "killed", "shared", "parts", "killed-part"])
def test_closed_outputs_keep_their_state(released: Callable[[str], Project], name: str) -> None:
    project = released(name)
    assert project.prepare("a") == 1
    assert (not project.refusal()) == (name in ("finished", "parts"))


@pytest.mark.usefixtures("released")
@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("finished", ""),
        ("repeated-part", ""),
        ("half-parts", "with part=2/2 has yet to run"),
        ("killed-part", "with part=1/2 was interrupted"),
    ],
)
def test_outputs_whose_parts_ran_in_rounds_are_judged_by_their_results_and_go_on(
    project: Project, name: str, cause: str
) -> None:
    stored = TESTS / "released/ae297cf5" / name
    restore(stored, project.flow, made_in="/tmp/released-ae297cf5", root=str(project.folder))
    shards = {shard: shard.stat().st_mtime_ns for shard in Path(project.flow, "shards").iterdir()}
    jobs = [["b"]] if name == "finished" else [["a", "part=2/2"], ["a", "part=1/2"]]
    for job in jobs[:: -1 if name == "half-parts" else 1]:
        assert cause in project.refusal() if cause else not project.refusal()
        assert project.prepare(*job) == 0
    assert not project.refusal()
    assert len(read_states(project.flow)) == len(jobs)
    assert len(Dataset(url=project.flow).table()) == (2 if name == "finished" else 5)
    assert shards == {shard: shard.stat().st_mtime_ns for shard in shards}


def test_a_look_lists_no_folder_of_users_files(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    assert project.prepare("b") == 0
    listed, scandir = [], os.scandir
    monkeypatch.setattr(os, "scandir", lambda folder: listed.append(Path(folder).name) or scandir(folder))
    assert not project.refusal()
    assert set(listed) == {"jobs", "ledger", "shards"}


@pytest.mark.slow
def test_a_look_takes_as_many_requests_with_10_000_masks_as_with_10(
    s3: Bucket, s3_server: str, use_server: Callable[..., None]
) -> None:
    masks = f"{s3.url}/masks"
    assert (
        main(["segment", str(RELEASED / "photos/day2"), masks, f"model={TESTS}/released/fb2ae98/model"]) == 0
    )
    (job,) = read_states(masks)

    def requests_of_a_look() -> int:
        with fault_proxy(s3_server, Faults()) as proxy:
            use_server(AWS_ENDPOINT_URL=proxy.endpoint)
            assert [each.state for each in read_states(masks)] == ["finished"]
            unfinished.wait_for_earlier_jobs("export", SimpleNamespace(masks=masks, output="counts.csv"))
            assert status.output_status(masks)[0]["state"] == "finished"
        use_server(AWS_ENDPOINT_URL=s3_server)
        return proxy.requests

    requests = []
    for numbers in (range(10), range(10, 10_000)):
        list(listing.in_order(lambda number: storage.write_bytes(f"{masks}/{number}.png", b""), numbers))
        write_state(masks, job)
        of_new_output = requests_of_a_look()
        delete_states(masks, [job.outline])  # as earlier versions have left an output
        requests.append((of_new_output, requests_of_a_look()))
    print(f"requests with 10 and with 10,000 masks: {requests}")
    assert requests[0] == requests[1]
    assert min(requests[0]) > 0


COMMANDS = {
    "flow": ["prepare {jobs}/videos/b {output}"],
    "masks": ["segment {jobs}/photos/day2 {output} model={released}/model"],
    "model": [
        "train {released}/flow {output}",
        "adapt {released}/photos {output}",
        "distill {released}/videos {output}",
    ],
    "scores": ["evaluate masks={released}/truth/masks data={released}/truth output={output}"],
    "export": ["export {jobs}/siblings {output} format=png images={jobs}/photos/day1"],
    "demo": ["demo --output {output}"],
}


@pytest.mark.parametrize("kind", COMMANDS)
def test_a_command_refuses_another_kind_of_output_and_writes_nothing(
    kind: str, tmp_path: Path, capsys: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    output = tmp_path / "output"

    def run(command: str) -> int:
        return main(command.format(jobs=RELEASED, released=TESTS / "released/fb2ae98", output=output).split())

    def contents() -> dict[Path, bytes | None]:
        return {path: path.read_bytes() if path.is_file() else None for path in output.rglob("*")}

    if kind in ("scores", "export"):
        assert run(COMMANDS[kind][0]) == 0
    elif kind == "demo":
        storage.write_json(f"{output}/summary.json", {"command": "demo", "units": {}})
    else:
        shutil.copytree(TESTS / "released/fb2ae98" / kind, output)
    before = contents()
    monkeypatch.setattr(
        "gwm.cli.main.import_command", lambda name: pytest.fail(f"gwm {name} was not refused")
    )
    for command in (command for other in COMMANDS.keys() - {kind} for command in COMMANDS[other]):
        capsys.readouterr()
        assert run(command) == 1, command
        assert "already: choose another output" in capsys.readouterr().err, command
        assert contents() == before
