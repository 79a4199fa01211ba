"""No command deletes or replaces a file of its user, whatever its output holds."""

import ast
import posixpath
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import cv2
import pytest

from gwm.cli.main import main
from gwm.common.errors import DONE, PARTIAL
from gwm.formats import ownership
from gwm.io import storage
from tests.helpers.paths import PROJECT
from tests.helpers.users_files import (
    CASES,
    COMMANDS,
    Project,
    names_written,
    watching_writes,
)

pytestmark = pytest.mark.usefixtures("without_ray")


def check_each_name(project: Project, names: list[str]) -> None:
    """Puts a user's file under each name, and takes away those that gwm names, until the command runs."""
    output = f"{project.root}/taken"
    for name in {re.sub(r"[-\d]+|[-0-9a-f]{8,}", "0", name): name for name in names}.values():
        project.put(f"{output}/{name}")
    while True:
        code, messages = project.run(output)
        project.assert_nothing_lost()
        if code in (DONE, PARTIAL):
            return
        named = [
            url
            for url in project.users_files
            if url in messages or f"such as {url[len(output) + 1 :]}" in messages
        ]
        assert named, messages
        written = {*storage.list_files(output)} - project.users_files.keys()
        assert not [url for url in written if "/models/" not in url], messages
        project.take_away(max(named, key=len))


def check_neighbours(project: Project, names: list[str], inputs: Path, tmp_path: Path) -> None:
    """Kills a run whose inputs lie in its output, adds files and a link to gwm's folders, and runs it again."""
    output = f"{project.root}/project"
    for url in storage.list_files(str(inputs)):
        project.put(f"{output}/work/{storage.relative(url, str(inputs))}", storage.read_bytes(url))
    last = [name for name in names if not re.search(r"(summary|progress)\.json|\.html", name)][-1]

    def kill(url: str) -> None:
        if posixpath.dirname(url) == posixpath.dirname(f"{output}/{last}") and url.endswith(last[-8:]):
            raise KeyboardInterrupt

    with watching_writes(kill):
        assert project.run(output, inputs=f"{output}/work")[0] == 130
    folders = {posixpath.dirname(name) for name in names}
    project.put(f"{tmp_path}/elsewhere/photo.jpg")
    for folder in folders:
        for name in ("mine.txt", "notes/summary.json"):
            project.put(storage.join(output, *filter(None, [folder, name])))
        if storage.is_local(output):
            Path(output, folder, "link").symlink_to(tmp_path / "elsewhere")
    for _ in range(2):
        code, messages = project.run(output, inputs=f"{output}/work")
        project.assert_nothing_lost()
        assert code == 0, messages

    def shapes_in(folder: str) -> set[str]:
        urls = {url for url in storage.list_files(folder) if "/link/" not in url} - project.users_files.keys()
        return {posixpath.dirname(storage.relative(url, folder)) for url in urls}

    assert shapes_in(output) <= shapes_in(f"{project.root}/empty"), "temporary files were left"


@pytest.mark.parametrize(("command", "place"), CASES)
def test_every_byte_of_the_user_stays(
    command: str, place: str, project_of: Callable[..., Project], inputs: Path, tmp_path: Path
) -> None:
    project = project_of(command, place)
    names = names_written(project)
    assert not [
        url for url in storage.list_files(f"{project.root}/empty") if re.search("/(work|labels)/", url)
    ]
    check_each_name(project, names)
    check_neighbours(project, names, inputs, tmp_path)


def test_without_the_guard_files_are_lost(
    project_of: Callable[..., Project], monkeypatch: pytest.MonkeyPatch
) -> None:
    project = project_of("evaluate")
    names = names_written(project)
    monkeypatch.setattr(ownership.files, "is_own", lambda *_: True)
    with pytest.raises(AssertionError, match="files of the user were lost"):
        check_each_name(project, names)


@pytest.mark.parametrize(
    "name",
    [
        "report.html",
        "2-model/segmenter.json",
        "truth/new-images/a.png",
        "truth/Annotations/480p/scene-0/00000.png",
    ],
)
def test_the_demo_names_a_file_that_is_in_its_way(
    name: str, dinov2_weights: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    monkeypatch.chdir(tmp_path)
    storage.write_bytes(mine := f"{tmp_path}/gwm-demo/{name}", b"mine")
    assert main(["demo"]) == 1
    assert f"{mine} is in the way" in capsys.readouterr().err
    assert storage.read_bytes(mine) == b"mine"


def test_a_link_where_gwm_needs_a_temporary_folder_is_refused(
    project_of: Callable[..., Project], tmp_path: Path
) -> None:
    project = project_of("train")
    project.put(f"{tmp_path}/elsewhere/mine.txt")
    (tmp_path / "project").mkdir()
    (tmp_path / "project/labels").symlink_to(tmp_path / "elsewhere")
    code, messages = project.run(f"{tmp_path}/project")
    assert (code, f"{tmp_path}/project/labels is in the way" in messages) == (1, True)
    project.assert_nothing_lost()


def test_a_users_mask_in_a_subfolder_of_a_new_output_is_refused(
    project_of: Callable[..., Project], inputs: Path
) -> None:
    project = project_of("segment")
    project.put(f"{project.root}/mixed/day/photo.jpg", (inputs / "mixed/photo.jpg").read_bytes())
    project.put(f"{project.root}/truth/day/photo.png", (inputs / "truth/masks/photo.png").read_bytes())
    code, messages = project.run(f"{project.root}/truth", inputs=project.root)
    assert (code, "day/photo.png is in the way" in messages) == (1, True)
    project.assert_nothing_lost()


def test_edited_results_outlive_their_inputs_and_unedited_ones_do_not(
    project_of: Callable[..., Project], inputs: Path, tmp_path: Path
) -> None:
    project, output = project_of("segment"), tmp_path / "masks"
    image = cv2.imread(str(inputs / "mixed/photo.jpg"))
    video = (inputs / "mixed/walk.mp4").read_bytes()
    for name in ("edited", "plain"):
        storage.write_bytes(f"{tmp_path}/mixed/{name}.mp4", video)
        cv2.imwrite(f"{tmp_path}/mixed/{name}.jpg", image)
    assert project.run(str(output), inputs=str(tmp_path))[0] == 0
    mask = cv2.imread(f"{output}/edited.png", cv2.IMREAD_UNCHANGED)
    mask[0, 0] ^= 255
    project.put(f"{output}/edited.png", cv2.imencode(".png", mask)[1].tobytes())
    project.put(f"{output}/edited.mp4", video)

    cv2.imwrite(f"{tmp_path}/mixed/new.jpg", image)
    project.put(f"{output}/new.png")
    (tmp_path / "mixed/edited.mp4").unlink()
    code, messages = project.run(str(output), inputs=str(tmp_path))
    assert (code, "new.png is in the way" in messages) == (1, True)

    project.take_away(f"{output}/new.png")
    for name in ("edited.jpg", "plain.jpg", "plain.mp4"):
        (tmp_path / "mixed" / name).unlink()
    words = COMMANDS["segment"].format(inputs=tmp_path, output=output, model=project._places["model"])
    assert main([*words.split(), "prune=true"]) == 0
    project.assert_nothing_lost()
    assert not [*output.rglob("plain.*")]


def test_the_pngs_of_a_lost_shard_are_not_in_the_way(
    project_of: Callable[..., Project], tmp_path: Path
) -> None:
    project = project_of("segment")
    assert project.run(str(tmp_path))[0] == 0
    storage.delete_folder(f"{tmp_path}/shards")
    code, messages = project.run(str(tmp_path))
    assert (code, "cannot recognise" in messages) == (0, False)


def test_an_export_replaces_its_predecessor_unless_that_was_edited(
    project_of: Callable[..., Project], tmp_path: Path
) -> None:
    project, export = project_of("export"), tmp_path / "objects.json"
    assert [project.run(str(tmp_path))[0] for _ in range(2)] == [0, 0]
    content = export.read_bytes()
    edited = content.replace(b'"object"', b'"fish"')
    project.put(str(export), edited)
    assert project.run(str(tmp_path))[0] == 1
    project.assert_nothing_lost()

    (checksum,) = tmp_path.glob(".gwm_export-*")
    checksum.unlink()
    assert project.run(str(tmp_path))[0] == 1
    project.assert_nothing_lost()


DESTRUCTIVE = {
    *(
        "delete",
        "delete_all",
        "delete_folder",
        "write_bytes",
        "write_json",
        "write_text",
        "open_write",
        "truncate",
    ),
    *(
        "unlink",
        "rmdir",
        "rmtree",
        "removedirs",
        "rename",
        "renames",
        "rm",
        "rm_file",
        "pipe_file",
        "put_file",
    ),
    *("move", "copyfile", "copy2", "copytree", "imwrite", "save_file"),
}
SUSPECT = re.compile(rf"\b({'|'.join(DESTRUCTIVE)})\b|os\.remove|\.replace\b|open\(")
MAY_TOUCH_FILES = {
    "pipeline/gwm/io/storage.py": "the operations themselves",
    "pipeline/gwm/formats/ownership/files.py": "the guard",
    "pipeline/gwm/formats/ownership/layout.py": "the guard",
    "pipeline/gwm/formats/ownership/receipts.py": "the guard",
    "pipeline/gwm/formats/ownership/__init__.py": "the guard",
    "pipeline/gwm/cli/jobs.py": "a new temporary folder",
    "pipeline/gwm/engine/feed.py": "a new temporary folder",
    "pipeline/gwm/extras/export/tars.py:_samples": "a new temporary folder",
    "pipeline/gwm/extras/render/write_overlay.py:_add_sound": "beside the half-written file of its caller",
    "gwm_model/networks/weights.py:read_weights": "its own failed download",
    "gwm_model/networks/general.py": "the built-in model, for the script that trains it",
    "gwm_model/networks/segmenter.py:save_segmenter": "saves where a program asks it to",
    "pipeline/gwm/extras/distill/detector/model.py:save_pretrained": "saves where a program asks it to",
}


def touches_files(node: ast.AST) -> bool:
    """Whether an expression deletes, moves or overwrites files without the guard."""
    if isinstance(node, ast.Attribute) and node.attr in {*DESTRUCTIVE, "remove", "replace"}:
        owner = ast.unparse(node.value)
        return owner == "os" or (node.attr in DESTRUCTIVE and owner not in ("ownership", "np", "web"))
    if isinstance(node, ast.ImportFrom):
        return node.module != "gwm.formats.ownership" and any(name.name in DESTRUCTIVE for name in node.names)
    if not isinstance(node, ast.Call) or not 1 <= len(node.args) <= 2:
        return False
    name = ast.unparse(node.func)
    if name == "open" or re.fullmatch(r"(Path\(.*\)|\w*path|target)\.open", name):
        return any(isinstance(mode, ast.Constant) and "w" in str(mode.value) for mode in node.args[-1:])
    return name == "save_file" or (name.endswith(".replace") and len(node.args) == 1 and not node.keywords)


def test_only_the_guard_deletes_or_overwrites_files() -> None:
    offenders = []
    for path in [*(PROJECT / "gwm_model").rglob("*.py"), *(PROJECT / "pipeline").rglob("*.py")]:
        module, text = path.relative_to(PROJECT).as_posix(), path.read_text()
        if module in MAY_TOUCH_FILES or not SUSPECT.search(text):
            continue
        tree = ast.parse(text)
        functions = [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)]
        allowed = [function for function in functions if f"{module}:{function.name}" in MAY_TOUCH_FILES]
        exempt = {node for function in allowed for node in ast.walk(function)}
        if allowed:
            exempt |= {node for node in tree.body if isinstance(node, ast.ImportFrom)}
        found = [node for node in ast.walk(tree) if touches_files(node) and node not in exempt]
        offenders += [f"{module}: {ast.unparse(node)}" for node in found]
    assert not offenders


@pytest.mark.parametrize(
    "code",
    ["storage.delete(url)", "shutil.rmtree(a)", "os.remove(a)", "a.unlink()", "a.replace(b)", "open(a, 'w')"],
)
def test_a_direct_deletion_is_noticed(code: str) -> None:
    assert any(map(touches_files, ast.walk(ast.parse(code))))
