"""The laws of the source tree that keep it readable and gwm_model pure."""

import ast
import dataclasses
import re
import warnings
from collections import Counter
from pathlib import Path

import pytest

import gwm_model
from gwm.common.load_config import load_config
from gwm.config import EvaluateConfig, PrepareConfig, SegmentConfig, TrainConfig
from gwm.formats.objects import OBJECT_SCHEMA
from tests.helpers.paths import PROJECT
from tests.helpers.sources import GWM, SOURCES, run_with_blocked

COMMANDS = {
    "prepare": PrepareConfig,
    "train": TrainConfig,
    "segment": SegmentConfig,
    "evaluate": EvaluateConfig,
}

MAX_MODULE_LINES, MAX_MODULES_OF_A_FOLDER = 500, 12
"""Beyond these, ask whether it still has one job. If so, list it below; if not, split it by meaning."""
REVIEWED = {
    GWM / "cli": "one module for each step from arguments to a shown result, and for `status` and `submit`",
    GWM / "common": "one module for each thing that all layers need, from errors to the text of files",
    GWM / "config.py": "all options, and nothing else",
    GWM / "engine": "a job at work, from its stages to its devices",
    GWM / "extras/distill": "one module for each step from videos or examples to a checked detector",
    GWM / "extras/distill/detector": "one module for each step from labels to objects",
    GWM / "extras/evaluate": "the steps of scoring masks and tracks; objects have a folder of their own",
    GWM / "extras/export": "one module for each family of formats",
    GWM / "formats": "one module for each thing that an output holds",
    GWM / "inputs": "one module for each way in which inputs are stored or named",
    GWM / "masks": "the masks job, from its chunks to its files and summary",
    GWM / "resume": "one module for each question that a rerun asks, and one that deletes",
    GWM / "training": "the training job, from its batches to its validation",
    PROJECT / "gwm_model/detector": "one module for each step from labels to objects",
    PROJECT / "gwm_model/inference": "one module for each step from images to their probabilities",
    PROJECT / "gwm_model/postprocessing": "one module for each way to sharpen, clean or encode a mask",
    PROJECT / "gwm_model/networks": "one module for each network or part of one",
}
MAX_FUNCTION_LINES = 60
MAX_ENTRIES_OF_GWM = 20

Function = ast.FunctionDef | ast.AsyncFunctionDef


def functions(path: Path) -> list[tuple[str, int]]:
    """Name and number of lines of each function and method of a module."""
    tree = ast.parse(path.read_text())
    found = [node for node in ast.walk(tree) if isinstance(node, Function)]
    return [(node.name, (node.end_lineno or node.lineno) - node.lineno + 1) for node in found]


@pytest.mark.parametrize("path", SOURCES, ids=lambda path: str(path.relative_to(PROJECT)))
def test_modules_and_functions_stay_short(path: Path) -> None:
    assert len(path.read_text().splitlines()) <= MAX_MODULE_LINES or path in REVIEWED
    assert not [(name, lines) for name, lines in functions(path) if lines > MAX_FUNCTION_LINES]


@pytest.mark.parametrize("module", ["gwm", "gwm.engine.run", "gwm_model.images"])
def test_a_warning_from_our_own_code_fails_a_test(module: str) -> None:
    with pytest.raises(RuntimeWarning):
        warnings.warn_explicit("new", RuntimeWarning, "file.py", 1, module)


def test_folders_stay_small() -> None:
    modules = Counter(path.parent for path in SOURCES if path.name != "__init__.py")
    assert {folder for folder, count in modules.items() if count > MAX_MODULES_OF_A_FOLDER} <= REVIEWED.keys()


def test_the_package_can_be_taken_in_at_a_glance() -> None:
    entries = {path.relative_to(GWM).parts[0] for path in GWM.rglob("*.py")} - {"__init__.py", "__main__.py"}
    assert len(entries) <= MAX_ENTRIES_OF_GWM


@pytest.mark.parametrize("command", COMMANDS)
def test_a_command_is_one_function_of_its_module(command: str) -> None:
    folder = "extras/evaluate" if command == "evaluate" else "commands"
    assert command in dict(functions(GWM / folder / f"{command}.py"))


APPLICATIONS = re.compile(
    r"student|per.camera|camera.?network|distil|compact.?detector|extras[./]", re.IGNORECASE
)


@pytest.mark.parametrize("folder", ["flow", "training", "masks"])
def test_the_three_jobs_name_neither_recordings_nor_distilling(folder: str) -> None:
    modules = list((GWM / folder).rglob("*.py"))
    assert modules
    assert {path.name: found[0] for path in modules if (found := APPLICATIONS.search(path.read_text()))} == {}


@pytest.mark.parametrize("folder", ["engine", "tracking"])
def test_the_engine_does_not_mention_students(folder: str) -> None:
    modules = list((GWM / folder).rglob("*.py"))
    assert modules
    assert not [path.name for path in modules if "student" in path.read_text().lower()]


def words_in_code(path: Path) -> set[str]:
    """The names, attributes, keywords and words in strings of a module, without its comments and docstrings."""
    nodes = list(ast.walk(ast.parse(path.read_text())))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    words = set()
    for node in nodes:
        if isinstance(node, ast.Name):
            words.add(node.id)
        elif isinstance(node, ast.Attribute):
            words.add(node.attr)
        elif isinstance(node, ast.keyword) and node.arg:
            words.add(node.arg)
        elif isinstance(node, ast.Constant) and node not in docstrings:
            words.update(re.findall(r"\w+", str(node.value)))
    return words


def test_only_one_module_names_the_columns_of_objects() -> None:
    columns = {*OBJECT_SCHEMA.names, *(f"gwm_{name}" for name in OBJECT_SCHEMA.names)}
    named = {}
    for path in SOURCES:
        if not any(column in path.read_text() for column in columns):
            continue
        names = words_in_code(path) & columns
        if path.parent == GWM / "extras/demo":
            names.discard("object_ids")  # a rendered `Scene` has a label map of that name
        if names and path != GWM / "formats/migrate.py":  # it knows the names that earlier versions gave them
            named[path] = names
    assert named == {GWM / "formats/objects.py": set(OBJECT_SCHEMA.names)}


def test_public_names_are_sorted_and_importable() -> None:
    assert list(gwm_model.__all__) == sorted(set(gwm_model.__all__))
    for name in gwm_model.__all__:
        assert getattr(gwm_model, name) is not None


def module_names(folder: str) -> list[str]:
    paths = [path.relative_to(PROJECT).with_suffix("") for path in SOURCES if folder in path.parts]
    names = (".".join(path.parts).removesuffix(".__init__") for path in paths)
    return sorted(name.removeprefix("pipeline.") for name in names)


@pytest.mark.variant
def test_gwm_model_needs_nothing_of_the_pipeline() -> None:
    blocked = {"ray", "mlflow", "pydantic", "fsspec", "s3fs", "pyarrow", "av", "rich", "typer", "gwm"}
    blocked |= {"pydensecrf"}  # an extra
    statements = "\n".join(f"import {name}" for name in module_names("gwm_model"))
    assert run_with_blocked(blocked, statements) == ""


@pytest.mark.variant
def test_stages_and_their_records_work_without_ray_and_mlflow() -> None:
    modules = [
        *module_names("flow"),
        *module_names("masks"),
        *module_names("evaluate"),
        "gwm.formats.flow_record",
        "gwm.config",
        "gwm.io.storage",
        "gwm.formats.dataset",
    ]
    statements = "\n".join(f"import {name}" for name in modules)
    assert run_with_blocked({"ray", "mlflow", "pydensecrf"}, statements) == ""


def test_a_blocked_import_is_noticed() -> None:
    assert "blocked: ray" in run_with_blocked({"ray"}, "import gwm.engine.ray_start")


@pytest.mark.variant
def test_commands_import_no_library_that_they_may_not_need() -> None:
    """Each takes seconds, in every worker: RAFT needs torchvision, backbones timm, numbered objects scipy.

    Stages without a network, and formats of masks and flow, need no torch.
    """
    pages = (
        "import gwm.commands.prepare, gwm.commands.train, gwm.commands.segment, gwm.extras.evaluate.evaluate"
    )
    assert run_with_blocked({"torchvision", "timm", "scipy", "mlflow"}, pages) == ""
    around = (
        "flow.plan_clips",
        "flow.decode_clip",
        "flow.write_flow_shard",
        "masks.job",
        "commands.export",
    )
    imports = "\n".join(f"import gwm.{module}" for module in (*around, "extras.recordings.students.job"))
    assert run_with_blocked({"torch", "scipy", "mlflow"}, imports) == ""


def test_configuration_is_read_without_torch() -> None:
    assert run_with_blocked({"torch", "torchvision", "timm", "cv2"}, "import gwm.config") == ""


CONFIGURATIONS = sorted((PROJECT / "conf").rglob("*.yaml"))


@pytest.mark.parametrize("path", CONFIGURATIONS, ids=lambda path: str(path.relative_to(PROJECT)))
def test_every_configuration_file_loads(path: Path) -> None:
    command = path.stem.partition("_")[0]
    assert command in COMMANDS, "a configuration file is named after its command"
    needed = [
        field.name for field in dataclasses.fields(COMMANDS[command]) if field.default is dataclasses.MISSING
    ]
    load_config(COMMANDS[command], str(path), [f"{name}=x" for name in needed])


def test_tests_import_only_helpers_from_other_tests() -> None:
    for path in (PROJECT / "tests").rglob("*.py"):
        imports = (node for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.ImportFrom))
        of_tests = {node.module or "" for node in imports if (node.module or "").split(".")[0] == "tests"}
        assert all(module.startswith("tests.helpers") for module in of_tests), path
