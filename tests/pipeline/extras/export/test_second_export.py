"""A second export into a folder leaves nothing of the first, in any format, and never removes a file of the user's."""

import shutil
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any

import cv2
import pytest

from gwm.cli.final_summary import is_partial
from gwm.cli.places import FORMATS as SINGLE_FILES
from gwm.commands.export import FLOW_FORMATS, MASK_FORMATS
from gwm.common.errors import GwmError
from gwm.extras.export import written
from gwm.extras.export.written import LIST
from gwm.io import storage
from tests.helpers.exports import Masks, exported
from tests.helpers.stages import StagesOfPrepare, moving_texture

FOLDERS = sorted({*MASK_FORMATS, *FLOW_FORMATS} - {*SINGLE_FILES})
EACH_FOLDER = [
    pytest.param(name, marks=[pytest.mark.slow] * (name not in ("yolo", "webdataset"))) for name in FOLDERS
]
"""The default tier has one format of small files, and one of streamed ones."""
Export = Callable[..., dict[str, Any]]


@pytest.fixture(autouse=True)
def _several_tars(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gwm.extras.export.tars.TAR_SAMPLES", 2)


def files_in(folder: Path) -> dict[str, bytes | None]:
    """All files and folders, also the hidden ones."""
    return {
        path.relative_to(folder).as_posix(): path.read_bytes() if path.is_file() else None
        for path in folder.rglob("*")
    }


@pytest.fixture(scope="module")
def export(tiny_model: str, tmp_path_factory: pytest.TempPathFactory) -> Export:
    """Exports the masks or flow of `both` of two videos, of `one` of them, or of `photos`."""
    folder = tmp_path_factory.mktemp("exported")
    for place, seed in (("both/a", 0), ("both/b", 1), ("one/a", 2)):
        (folder / place).mkdir(parents=True)
        for number, pixels in enumerate(moving_texture(3, 48, 64, seed)):
            cv2.imwrite(str(folder / place / f"{number}.jpg"), pixels)
    (folder / "photos/images").mkdir(parents=True)
    for seed, name in enumerate(("cat", "dog")):
        cv2.imwrite(str(folder / f"photos/images/{name}.jpg"), moving_texture(1, 48, 64, seed)[0])
    Masks(folder / "photos/images", folder / "photos-masks", tiny_model)
    for name in ("both", "one"):
        Masks(folder / name, folder / f"{name}-masks", tiny_model, write_objects=True)
        stages = StagesOfPrepare(folder)
        stages.run(stages.config(videos=str(folder / name), output=str(folder / f"{name}-flow")))

    def run(name: str, inputs: str, output: Path | str, **options: Any) -> dict[str, Any]:
        source = "flow" if name in FLOW_FORMATS else "masks"
        return exported(name, output, **{source: str(folder / f"{inputs}-{source}")}, **options)

    run.photos = folder / "photos"
    return run


@pytest.mark.parametrize("name", EACH_FOLDER)
def test_a_second_export_equals_a_first_one(name: str, export: Export, tmp_path: Path) -> None:
    """After one of more videos, and after one in another format."""
    export(name, "one", tmp_path / "fresh")
    for first in (name, FOLDERS[FOLDERS.index(name) - 1]):
        export(first, "both", tmp_path / "again")
        assert export(name, "one", tmp_path / "again").keys().isdisjoint({"other_files", "unwritten_files"})
        assert files_in(tmp_path / "again") == files_in(tmp_path / "fresh")


@pytest.mark.parametrize("name", ["cutouts", "web_cutouts", "png", "webdataset", "yolo", "yolo_boxes"])
def test_a_threshold_that_rejects_all_photographs_leaves_none(
    name: str, export: Export, tmp_path: Path
) -> None:
    assert export(name, "photos", tmp_path)["images"] == 2
    assert export(name, "photos", tmp_path, min_quality=1.0)["low_quality"] == 2
    assert files_in(tmp_path).keys() <= {LIST, "data.yaml"}


@pytest.mark.parametrize("name", EACH_FOLDER)
def test_nothing_is_left_of_a_killed_export(name: str, export: Export, tmp_path: Path) -> None:
    """The folder is copied as a kill would leave it: while its second file, or its list, has a temporary name."""
    calls, publish = count(), storage.os.replace

    def replace(temporary: str, path: str) -> None:
        if not Path(path).name.startswith(f"{LIST}.") and next(calls) == 1:
            shutil.copytree(tmp_path / "first", tmp_path / "killed")
        publish(temporary, path)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(written, "FILES_AT_ONCE", 1)
        patch.setattr("gwm.extras.export.shards.WRITERS", 1)
        patch.setattr(storage.os, "replace", replace)
        export(name, "both", tmp_path / "first")
    assert LIST not in files_in(tmp_path / "killed")
    for place in ("killed", "fresh"):
        export("png", "photos", tmp_path / place)
    assert files_in(tmp_path / "killed") == files_in(tmp_path / "fresh")


@pytest.mark.parametrize("name", EACH_FOLDER)
@pytest.mark.parametrize("owner", ["a user", "an earlier version"])
def test_edited_files_and_those_of_earlier_versions_stay_and_are_named(
    name: str, owner: str, export: Export, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    export(name, "both", tmp_path)
    if owner == "a user":
        for path in filter(Path.is_file, tmp_path.rglob("[!.]*")):
            path.write_bytes(path.read_bytes()[:-1] + b"!")
    else:
        (tmp_path / LIST).unlink()
    theirs = {path: content for path, content in files_in(tmp_path).items() if path != LIST}
    assert not is_partial(export(name, "both", tmp_path))  # it has nothing new for them
    capsys.readouterr()
    summary = export(name, "one", tmp_path)
    assert files_in(tmp_path).items() >= theirs.items()
    assert summary["other_files"]
    assert "remain beside this export" in capsys.readouterr().err


def test_a_new_label_does_not_replace_an_edited_one(
    export: Export, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    export("yolo", "both", tmp_path)
    (mine := tmp_path / "images/a__0.jpg").write_text("mine")
    summary = export("yolo", "one", tmp_path)
    assert (mine.read_text(), summary["unwritten_files"], is_partial(summary)) == ("mine", 1, True)
    assert "images/a__0.jpg, could not be written" in capsys.readouterr().err
    mine.unlink()
    assert not is_partial(export("yolo", "one", tmp_path))
    assert cv2.imread(str(mine)).shape == (48, 64, 3)


def test_the_originals_never_become_files_of_an_export(export: Export, tmp_path: Path) -> None:
    """YOLO's labels are exported beside the folder `images`, whose files equal those that gwm would write."""
    folder = shutil.copytree(export.photos, tmp_path / "data")
    originals = files_in(folder / "images")
    assert not is_partial(export("yolo", "photos", folder))
    export("yolo", "photos", folder, min_quality=1.0)
    assert files_in(folder / "images") == originals
    assert not (folder / "labels").exists()


@pytest.mark.parametrize("content", ["{", "[1]", '{"../mine.txt": "d41d8cd98f00b204e9800998ecf8427e"}'])
def test_a_damaged_list_removes_nothing(content: str, export: Export, tmp_path: Path) -> None:
    (tmp_path / "mine.txt").touch()
    export("yolo", "photos", tmp_path / "out")
    (tmp_path / "out" / LIST).write_text(content)
    assert export("png", "photos", tmp_path / "out")["other_files"] == 7
    assert (tmp_path / "mine.txt").exists()


@pytest.mark.parametrize(("name", "options"), [("davis", {}), ("cutouts", {"images": "empty"})])
def test_a_refused_export_leaves_the_earlier_one(
    name: str, options: dict[str, str], export: Export, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("empty").mkdir()
    export("png", "photos", tmp_path / "out")
    before = files_in(tmp_path / "out")
    with pytest.raises(GwmError):
        export(name, "photos", tmp_path / "out", **options)
    assert files_in(tmp_path / "out") == before


@pytest.mark.slow
@pytest.mark.parametrize("name", ["yolo", "webdataset"])
def test_a_second_export_into_a_bucket(name: str, export: Export, s3: Any) -> None:
    storage.write_bytes(f"{s3.url}/again/mine.txt", b"mine")
    export(name, "both", f"{s3.url}/again")
    for place in ("again", "fresh"):
        export(name, "one", f"{s3.url}/{place}")
    again, fresh = (
        {storage.relative(url, root): storage.read_bytes(url) for url in storage.list_files(root)}
        for root in (f"{s3.url}/again", f"{s3.url}/fresh")
    )
    assert again == fresh | {"mine.txt": b"mine"}
