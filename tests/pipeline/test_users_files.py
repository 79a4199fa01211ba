"""No command deletes or replaces a file of its user, whatever its output holds."""

import ast
import json
import posixpath
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import starmap
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest

from gwm.cli.main import main
from gwm.common.errors import DONE, PARTIAL
from gwm.common.torch_setup import keeping_torch_settings
from gwm.extras.demo.scenes import render_scene, write_video
from gwm.extras.distill.layout import DISTILLATION
from gwm.formats import layouts, ownership
from gwm.formats.dataset import Dataset
from gwm.formats.names import may_be_own_png
from gwm.formats.ownership import receipts
from gwm.formats.side_files import SIDE_FILES
from gwm.io import storage
from gwm_model import save_segmenter
from gwm_model.detector import examples
from gwm_model.networks.segmenter import general_segmenter
from tests.pipeline.extras.distill.test_distill import write_shapes
from tests.pipeline.training.test_instances import no_sam

pytestmark = pytest.mark.usefixtures("without_ray")

PROJECT = Path(__file__).parents[2]
UNET = "segmenter.architecture=unet segmenter.height_px=32 segmenter.width_px=48 segmenter.hidden_channels=8"
COMMANDS = {
    "prepare": "prepare {inputs}/videos {output} estimate_flow.estimator=dis decode.short_side_px=48",
    "train": f"train {{flow}} {{output}} {UNET} num_steps=2 batch_size=2 picture_every_steps=1",
    "segment": "segment {inputs}/mixed {output} model={model} write_files=true cutouts=true",
    "evaluate": "evaluate masks={inputs}/truth/masks data={inputs}/truth output={output}",
    "export": "export {inputs}/masks {output}/objects.json format=coco",
    "export folder": "export {inputs}/masks {output} format=png",
    "train default": "train {flow} {output} initial_model={inputs}/initial num_steps=2 instance_steps=2 batch_size=2",
    "adapt": "adapt {inputs}/videos {output} model={model} estimator=dis num_steps=2",
    "distill": "distill {inputs}/shapes {output} model={inputs}/initial examples={inputs}/boxes.json num_steps=3",
    "segment and train": "segment {inputs}/shapes {output} write_objects=true write_files=true",
}
QUICK = ("prepare", "train", "segment", "evaluate", "export", "export folder")
CASES = [
    pytest.param(command, place, marks=() if command in QUICK and place == "disk" else pytest.mark.slow)
    for command in COMMANDS
    for place in ("disk", "s3")
]


class Project:
    """Runs one command into outputs that hold files of a user."""

    def __init__(self, command: str, places: dict[str, str], root: str, capsys: pytest.CaptureFixture[str]):
        self._command, self._places, self.root, self._capsys = command, places, root, capsys
        self.users_files: dict[str, bytes] = {}

    def run(self, output: str, **places: str) -> tuple[int, str]:
        """Returns the command's exit code and messages."""
        words = COMMANDS[self._command].format(**self._places | places, output=output).split()
        self._capsys.readouterr()
        with keeping_torch_settings():
            code = main(words)
        return code, self._capsys.readouterr().err

    def put(self, url: str, content: bytes | None = None) -> None:
        self.users_files[url] = content or (b'{"mine": 1}' if url.endswith(".json") else b"mine\n")
        storage.write_bytes(url, self.users_files[url])

    def take_away(self, url: str) -> None:
        del self.users_files[url]
        storage.delete(url)

    def assert_nothing_lost(self) -> None:
        lost = [url for url, content in self.users_files.items() if storage.read_if_present(url) != content]
        assert not lost, "files of the user were lost"


@contextmanager
def watching_writes(see: Callable[[str], None]) -> Iterator[None]:
    """Calls `see` with the URL of each file that is about to be written."""

    def watched(write: Callable[..., Any]) -> Callable[..., Any]:
        def call(url: str, *arguments: Any, **options: Any) -> Any:
            see(url)
            return write(url, *arguments, **options)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for name in ("write_bytes", "open_write", "create_bytes"):
            patch.setattr(storage, name, watched(getattr(storage, name)))
        yield


@pytest.fixture(scope="module")
def inputs(tiny_model: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("inputs")
    scene = render_scene(0, num_frames=4, height_px=48, width_px=64)
    for name in ("videos", "mixed"):
        write_video(folder / name / "walk.mp4", scene.frames)
    for name in ("mixed", "truth/images", "truth/masks"):
        (folder / name).mkdir(parents=True, exist_ok=True)
    cv2.imwrite(str(folder / "mixed/photo.jpg"), scene.frames[0])
    cv2.imwrite(str(folder / "truth/images/photo.jpg"), scene.frames[0])
    cv2.imwrite(str(folder / "truth/masks/photo.png"), scene.masks[0] * np.uint8(255))
    (folder / "boxes.json").write_text(json.dumps(write_shapes(folder / "shapes", range(2))))
    write_shapes(folder / "shapes", range(2, 4))
    with pytest.MonkeyPatch.context() as patch, keeping_torch_settings():
        patch.setitem(sys.modules, "ray", None)
        assert main(["segment", f"{folder}/truth/images", f"{folder}/masks", f"model={tiny_model}"]) == 0
    return folder


@pytest.fixture
def project_of(
    inputs: Path, tiny_model: str, rendered_flow: str, tmp_path: Path, request: pytest.FixtureRequest
) -> Callable[[str, str], Project]:
    def make(command: str, place: str = "disk") -> Project:
        if command not in QUICK:
            request.getfixturevalue("dinov2_weights")
            start = general_segmenter()
            start.config = replace(start.config, height_px=140, width_px=140)
            save_segmenter(start, inputs / "initial")
            patch = request.getfixturevalue("monkeypatch")
            patch.setattr(examples, "FIT", replace(examples.FIT, num_composites=4, num_steps=4))
            patch.setattr(examples, "load_sam", no_sam)
        root = request.getfixturevalue("s3").url if place == "s3" else str(tmp_path)
        places = {"inputs": str(inputs), "model": tiny_model, "flow": rendered_flow}
        return Project(command, places, root, request.getfixturevalue("capsys"))

    return make


def names_written(project: Project) -> list[str]:
    """Runs the command into an empty output, and returns the paths of all files that it writes, in order."""
    output, urls = f"{project.root}/empty", list[str]()
    with watching_writes(urls.append):
        code, messages = project.run(output)
    assert code == 0, messages
    own = [url for url in urls if url.startswith(f"{output}/") and f"/{receipts.FOLDER}/" not in url]
    return [*dict.fromkeys(storage.relative(url, output) for url in own)]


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
        "model/segmenter.json",
        "new-scenes/images/scene-08.jpg",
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
    checksum.unlink()  # as after an earlier version
    assert project.run(str(tmp_path))[0] == 0
    assert export.read_bytes() == content
    assert [copy.read_bytes() for copy in (tmp_path / ownership.SET_ASIDE).iterdir()] == [edited]


def test_the_files_of_released_versions_are_recognised() -> None:
    outputs = [record.parent for record in (PROJECT / "tests").glob("released*/**/dataset.json")]
    files = {file for output in outputs for file in output.rglob("*") if file.is_file()}
    files = {file for file in files if ".gwm_files" not in file.parts}  # the receipts themselves
    cut_down = ("head.safetensors", ".xz", ".png")  # tests build models from these; masks need their rows
    assert len(files) > 200
    for output in outputs:
        naming = Dataset.found(str(output)).naming
        assert all(may_be_own_png(str(output), naming, str(file)) for file in output.rglob("*.png"))
    declared = (layouts.MASKS, layouts.TRAINING, layouts.TRAINING.temporary, SIDE_FILES)
    work = DISTILLATION.temporary.nested["work"]

    def is_recognised(file: Path) -> bool:
        folders = [folder for folder in file.parents if any(map(folder.is_relative_to, outputs))]
        paths = {str(folder): file.relative_to(folder).as_posix() for folder in folders}
        has_computed_name = any(
            each.has_computed_name(path) for each in (*declared, work) for path in paths.values()
        )
        return has_computed_name or any(starmap(ownership.owns, paths.items()))

    assert not [
        file
        for file in files
        if not file.name.endswith((*cut_down, "dataset.json", "to_correct.txt")) and not is_recognised(file)
    ]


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
    "pipeline/gwm/extras/render/write_overlay.py:_add_sound": "beside the half-written file of its caller",
    "gwm_model/networks/weights.py:read_weights": "its own failed download",
    "gwm_model/networks/general.py": "the built-in model, for the script that trains it",
    "gwm_model/networks/segmenter.py:save_segmenter": "saves where a program asks it to",
    "gwm_model/detector/compact/model.py:save_pretrained": "saves where a program asks it to",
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
