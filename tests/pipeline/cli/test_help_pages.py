"""The help pages fit the screen, and whoever follows their advice gets what it claims."""

import json
import re
import shlex
import shutil
from pathlib import Path
from typing import Any
from unittest import mock

import cv2
import pyarrow.parquet as pq
import pytest
from typer.main import get_command

from gwm.cli import help_pages
from gwm.cli.command_line import read_command_line
from gwm.cli.main import app, main
from gwm.cli.schema import CONFIGS, SERVERS
from gwm.commands.export import FORMATS
from gwm.common.errors import DONE, PARTIAL
from gwm.engine.progress import STAGES
from gwm.engine.resources import network_stage, with_devices
from gwm.formats.flow_reader import steps_for
from gwm.formats.migrate import FORMAT_VERSION
from tests.helpers import tour
from tests.helpers.paths import PROJECT

GROUP: Any = get_command(app)
PAGES = {name: command.help for name, command in GROUP.commands.items()}
EXAMPLES = re.findall(r"^  gwm (.+?)(?:   .*)?$", "\n".join(PAGES.values()), re.MULTILINE)
ADVICE = {name: re.findall(r"^  (\w+=\S+)", page, re.MULTILINE) for name, page in PAGES.items()}
TRIED_ELSEWHERE = {
    "model=START": "adaptation/test_adapt.py",
    "examples=FOLDER": "adaptation/test_examples.py",
    "use_teacher=false": "extras/distill/test_without_teacher.py",
    **dict.fromkeys(
        ("model=TEACHER", "examples=FILE", "validation=FILE", "max_frames=640"),
        "extras/distill/test_distill.py",
    ),
    "num_workers=2": "training/test_ranks.py",
    "batch_size=32": "training/test_reruns.py",
    "instance_labels=components": "training/test_instances.py",
    "initial_model=MODEL": "commands/test_train.py",
    "validation=FOLDER": "training/test_new_scenes.py",
    "min_object_score=0.6": "training/test_new_scenes.py",
    "min_confidence=0.5": "extras/evaluate/test_objects_of_masks.py",
    "tiles=2": "extras/serve/test_objects_of_models.py",
    "precision=float32": "end_to_end/test_one_inference_path.py",
    "max_bytes=100000000": "extras/serve/test_serve.py",
    "max_requests=64": "extras/serve/test_serve.py",
}
RELEASED = PROJECT / "tests/released/fb2ae98"
LATEST = PROJECT / "tests/released/3b078746"


@pytest.mark.parametrize(("command", "height"), [("", 30), *((name, 45) for name in PAGES)])
def test_a_page_fits_the_screen_and_begins_with_two_commands_to_type(
    command: str, height: int, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    assert main([*command.split(), "--help"]) == 0
    lines = capfd.readouterr().out.splitlines()
    assert len(lines) <= height
    assert all(len(line) <= 80 for line in lines if line != str(help_pages.values_page()))
    assert [line[:6] for line in lines[2:4]] == ["  gwm ", "  gwm "]


def test_the_first_page_lists_every_command() -> None:
    listed = re.findall(r"^  (\w+) +\S", help_pages.GWM.partition("Commands:")[2], re.MULTILINE)
    assert sorted(listed) == sorted(PAGES)
    assert STAGES.keys() == CONFIGS.keys() - {"export"}


def test_every_variable_of_ours_is_explained() -> None:
    folders = (PROJECT / "pipeline", PROJECT / "gwm_model")
    sources = "".join(path.read_text() for folder in folders for path in folder.rglob("*.py"))
    ours = set(re.findall(r'"(GWM_[A-Z_]+)"', sources))
    assert "GWM_RAFT_WEIGHTS" in ours
    page = help_pages.values_page().read_text()
    assert all(f"`{name}`" in page for name in ours)


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, without_ray: None) -> Path:
    """The current folder, with the inputs that the pages name; its model is tiny."""
    for name in ("photos", "videos", "DAVIS2016"):
        (tmp_path / name).mkdir()
    shutil.copytree(LATEST / "flow", tmp_path / "flow")
    shutil.copytree(RELEASED / "model", tmp_path / "model")
    for record in tmp_path.glob("*/dataset.json"):  # so that gwm prepare and gwm train may go on in these
        record.write_text(json.dumps(json.loads(record.read_text()) | {"schema_version": FORMAT_VERSION}))
    shutil.copytree(RELEASED / "truth", tmp_path / "ECSSD")
    shutil.copy(RELEASED / "photos/apple.jpg", tmp_path / "photos/a.jpg")
    for name in ("holiday.mp4", "videos/holiday.mp4"):
        shutil.copy(RELEASED / "videos/scene-0.mp4", tmp_path / name)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MLFLOW_TRACKING_URI", "none")
    return tmp_path


def run(line: str, code: int = DONE) -> dict[str, Any]:
    """The summary of a command."""
    answer = tour.answer(*shlex.split(line))
    assert answer.code == code, answer.err
    return answer.summary


def config_of(line: str) -> Any:
    """The config with which a command would begin; None if it takes no options."""
    name, *words = shlex.split(line)
    given = GROUP.commands[name].make_context(name, list(words)).params
    if name in SERVERS:
        with mock.patch(f"gwm.extras.{name}.{name}.{name}") as server:
            assert main([name, *words]) == DONE
        return server.call_args.args[0]
    if "words" not in given:
        return None
    return read_command_line(given.get("command") or name, None, given["words"], is_here="s3://" not in line)


@pytest.mark.parametrize("example", EXAMPLES)
def test_examples_work_as_typed_and_have_no_dotted_words(example: str, folder: Path) -> None:
    assert not re.search(r"\w\.\w+=", example)
    if example.startswith(("evaluate", "export")):
        shutil.copytree(RELEASED / "masks", "masks")
    config_of(example.partition(">")[0])


@pytest.mark.parametrize("command", [*CONFIGS, *SERVERS])
def test_each_advised_option_is_taken_and_changes_the_config(command: str, folder: Path) -> None:
    line = next(example for example in EXAMPLES if example.startswith(command))
    before = config_of(line)
    assert ADVICE[command]
    for option in ADVICE[command]:
        key = option.partition("=")[0]
        assert getattr(config_of(f"{line} {option}"), key) != getattr(before, key), option


def test_no_advice_is_left_untried() -> None:
    """New advice needs a test of what it claims: one below, or one elsewhere if it needs weights or a server."""
    source = Path(__file__).read_text()
    advised = {option for options in ADVICE.values() for option in options}
    assert not [option for option in advised - TRIED_ELSEWHERE.keys() if option not in source]
    assert TRIED_ELSEWHERE.keys() <= advised
    for option, name in TRIED_ELSEWHERE.items():
        assert option.partition("=")[0] in (PROJECT / "tests/pipeline" / name).read_text(), option


@pytest.mark.parametrize(
    ("line", "claim", "output"),
    [
        ("segment photos", "IN-masks", "photos-masks"),
        ("adapt photos", "IN-model", "photos-model"),
        ("prepare videos", "IN-flow", "videos-flow"),
        ("train flow", "FLOW-model", "flow-model"),
        ("evaluate model ECSSD", "MASKS-scores", "model-scores"),
        ("export model format=onnx", "beside IN", "model.onnx"),
    ],
)
def test_an_output_has_the_default_that_its_page_names(
    line: str, claim: str, output: str, folder: Path
) -> None:
    assert f"default: {claim}" in PAGES[line.split()[0]]
    assert config_of(line).output == output


@pytest.mark.parametrize("command", ["segment", "adapt", "prepare", "train", "evaluate"])
def test_a_gpu_is_left_alone_where_the_page_says_so(command: str, folder: Path) -> None:
    line = next(example for example in EXAMPLES if example.startswith(command))
    with mock.patch("gwm.engine.resources.usable_gpus", return_value=1):
        usual, advised = (
            network_stage(with_devices(config_of(f"{line} {option}")))[1] for option in ("", "device=cpu")
        )
    assert usual.num_gpus
    assert not advised.num_gpus


def test_the_advice_on_segment_and_export(folder: Path) -> None:
    shutil.copytree("model", "MODEL")
    Path("photos/b.jpg").write_bytes(bytes(Path("photos/a.jpg").stat().st_size))
    line = "segment photos/ masks/ model=MODEL cutouts=true write_objects=true"
    assert run(line, PARTIAL)["errors"] == 1
    assert {"a.png", "cutouts", "report.html"} <= {path.name for path in Path("masks").iterdir()}
    assert not Path("masks/model").exists()
    assert "objects_rle" in pq.read_table("masks/shards").column_names
    shutil.copy("photos/a.jpg", "photos/b.jpg")  # of the same size, so that it does not count as replaced
    run(f"{line} retry_quarantined=true")
    assert Path("masks/b.png").exists()
    run("segment holiday.mp4 out/ model=MODEL report.num_samples=0")
    assert Path("out/holiday.mp4").exists()

    run("export masks/ cutouts/")
    run("export masks/ white/ background=white")
    cutout, white = (cv2.imread(f"{name}/a.png", cv2.IMREAD_UNCHANGED) for name in ("cutouts", "white"))
    assert (cutout[..., 3] == 0).any()
    assert (white[cutout[..., 3] == 0] == 255).all()
    Path("photos").rename("PHOTOS")
    run("export masks/ moved/ images=PHOTOS")
    assert Path("moved/a.png").read_bytes() == Path("cutouts/a.png").read_bytes()
    run("export masks/ yolo/ format=yolo images=PHOTOS")
    assert len([*Path("yolo/images").rglob("*.jpg")]) == 2

    def coco(option: str) -> dict[str, Any]:
        run(f"export masks/ masks.json {option}")
        return dict(json.loads(Path("masks.json").read_text()))

    assert isinstance(coco("")["annotations"][0]["segmentation"], dict)
    assert isinstance(coco("polygons=true")["annotations"][0]["segmentation"], list)
    qualities = pq.read_table("masks/shards")["quality"].to_pylist()
    assert len(coco("min_quality=0.6")["images"]) == sum(each >= 0.6 for each in qualities) < len(qualities)


def test_the_advice_on_serve(folder: Path) -> None:
    with mock.patch("aiohttp.web.run_app") as listen:
        assert main(["serve", "model", "host=0.0.0.0", "port=8080"]) == DONE
    assert "{host}:{port}".format(**listen.call_args.kwargs) == "0.0.0.0:8080"


def test_the_page_of_export_lists_every_format() -> None:
    listed = PAGES["export"].partition("format=FORMAT")[2].partition("background=")[0]
    words = set(re.findall(r"(?<![.\w])[a-z_]+", re.sub(r"\(.*?\)", "", listed, flags=re.DOTALL)))
    formats = {name for writers in FORMATS.values() for name in writers}
    assert words - {"of", "or", "a", *FORMATS} == formats


def test_the_advice_on_prepare_and_train(folder: Path) -> None:
    least, most = steps_for(1, is_residual=True), steps_for(10**9, is_residual=True)
    assert f"one for each frame, but at least {least} and at most {most:,}" in " ".join(
        PAGES["train"].split()
    )
    assert steps_for(1234) == 1234
    assert run("train flow/ new/ num_steps=5000 --dry-run")["steps"]["left"] == 5000
    assert most * config_of("train flow/ new/").batch_size == 160000
    assert "max_frames=160000" in ADVICE["prepare"]
    frames = run("prepare videos/ all/ --dry-run")["frames"]
    assert run("prepare videos/ some/ max_frames=8 estimate_flow.estimator=dis")["rows"] == 8 < frames


def test_the_advice_on_evaluate(folder: Path) -> None:
    run("evaluate model/ ECSSD/ output=SCORES protocol=paper report.num_samples=0")
    scores = pq.read_table("SCORES/scores.parquet").to_pydict()
    assert scores["j"] == scores["j_paper"]
