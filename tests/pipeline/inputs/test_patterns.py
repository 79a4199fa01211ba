"""An existing folder in a pattern is taken literally, whatever characters its name has."""

from pathlib import Path
from typing import Any

import pytest

from gwm.cli.places import beside, with_keys
from gwm.common.errors import GwmError
from gwm.formats.dataset import Dataset
from gwm.formats.flow_reader import _flow_datasets_in
from gwm.inputs.patterns import matcher
from gwm.inputs.sources import find_videos, matched_by
from gwm.io import storage
from tests.helpers.input_files import touch

FOLDERS = ["trips [2026]", "trips {2,6}", "trips ?", "trips *", "[x]/trips [2]"]


@pytest.fixture(autouse=True)
def _in_a_folder_with_brackets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "home [1]").mkdir()
    monkeypatch.chdir(tmp_path / "home [1]")


def names(spec: str, root: str | None = None) -> list[str]:
    return [source.name for source in find_videos(spec, root)]


@pytest.mark.parametrize("folder", FOLDERS)
def test_an_existing_folder_is_no_pattern(folder: str) -> None:
    touch(Path(), f"{folder}/a.mp4", f"{folder}/b.avi", f"{folder}/day/c.mp4", "trips 2/other.mp4")
    for start in (folder, storage.absolute(folder)):
        assert names(f"{start}/*.mp4") == ["a.mp4"]
        assert names(f"{start}/day/*.mp4") == ["c.mp4"]
        assert names(f"{start}/{{a,b}}.*") == ["a.mp4", "b.avi"]
        assert matched_by(f"{start}/*.mp4")(f"{folder}/new.mp4")
        with pytest.raises(GwmError, match="There is no file or folder"):
            names(f"{start}/missing.mp4")


@pytest.mark.parametrize("folder", FOLDERS[:2])
def test_such_a_folder_is_found_behind_a_wildcard(folder: str) -> None:
    touch(Path(), f"north/{folder}/a.mp4", "north/other/b.mp4")
    for pattern in (f"*/{folder}/*.mp4", f"**/{folder}", f"{{north,south}}/{folder}/a.mp4"):
        assert names(pattern) == [f"north/{folder}/a.mp4"]


@pytest.mark.parametrize(
    ("pattern", "path", "is_match"),
    [
        ("*/[ab]/{c,d}/*.mp4", "x/[ab]/d/1.mp4", True),
        ("*/[ab]/{c,d}/*.mp4", "x/a/{c,d}/1.mp4", True),
        ("*/[ab]/{c,d}/*.mp4", "x/[ab]/{c,d}/1.mp4", True),
        ("*/[ab]/{c,d}/*.mp4", "x/[ab]/e/1.mp4", False),
        ("*/[ab]/{c,d}/*.mp4", "[ab]/c/c/1.mp4", False),
        ("{x/[ab],y}/*.mp4", "x/[ab]/1.mp4", True),
        ("[ab]/?[ab].mp4", "[ab]/1a.mp4", True),
        ("[ab]/????", "[ab]/[ab]", True),
    ],
)
def test_each_name_matches_as_a_pattern_or_as_itself(pattern: str, path: str, is_match: bool) -> None:
    assert matcher(pattern)(path) is is_match


def test_in_a_bucket_patterns_and_prefixes_may_lie_below_brackets(s3: Any) -> None:
    for key in ("trips [2026]/may-1.mp4", "trips [2026]/june-1.avi", "trips 2/may-2.mp4"):
        storage.write_bytes(f"{s3.url}/{key}", b"x")
    assert names(f"{s3.url}/trips [2026]/*.mp4") == ["may-1.mp4"]
    assert names(f"{s3.url}/trips [2026]/june-") == ["june-1.avi"]
    assert beside(f"{s3.url}/trips [2026]/*.mp4", "-flow") == f"{s3.url}/trips [2026]-flow"


def test_brackets_that_name_no_folder_stay_a_pattern_and_a_recorded_root_keeps_the_names() -> None:
    touch(Path(), "cam1/a.mp4", "cam3/a.mp4", "trips [2026]/a.mp4")
    assert names("cam[12]/*.mp4") == ["cam1/a.mp4"]
    assert names("trips [[]2026]/*.mp4") == ["trips [2026]/a.mp4"]
    assert names("trips [2026]/*.mp4", root=storage.absolute(".")) == ["trips [2026]/a.mp4"]


@pytest.mark.parametrize("pattern", ["cam*/day/*.mp4", "cam[12]/*/a.mp4", "{cam1,cam2}/day"])
def test_the_folders_of_a_default_output_do_not_change_a_pattern(pattern: str) -> None:
    touch(Path(), "cam1/day/a.mp4", "cam2/day/a.mp4")
    output = beside(pattern, "-masks")
    touch(Path(output), "dataset.json", "shards/a.parquet")
    assert names(pattern) == ["cam1/day/a.mp4", "cam2/day/a.mp4"]
    assert beside(pattern, "-masks") == output


def test_files_that_the_shell_has_expanded_become_their_pattern_again() -> None:
    files = ["trips [2026]/a.mp4", "trips [2026]/b.mp4"]
    touch(Path(), *files)
    assert with_keys("prepare", [*files, "flow"]) == ["videos=trips [2026]/*.mp4", "output=flow"]


def test_a_default_output_is_named_after_such_a_folder() -> None:
    touch(Path("in"), "trips [2026]/a.mp4", "clip [1].mp4")
    assert beside("in/trips [2026]/*.mp4", "-masks") == "in/trips [2026]-masks"
    assert beside("in/trips [2026]", "-masks") == "in/trips [2026]-masks"
    assert beside("in/clip [1].mp4", "-masks") == "in/clip [1]-masks"


@pytest.mark.parametrize(("folder", "suffix"), [("trips [2026]", "-flow"), ("trips {2,6}", "")])
def test_flow_datasets_are_found_below_such_a_folder(folder: str, suffix: str) -> None:
    flows = [storage.absolute(f"{folder}/{name}{suffix}") for name in "ab"]
    for url in flows:
        Dataset.open(url, kind="flow", values={})
    for ending in ("", "/*", "/{a,b}" + suffix):
        assert _flow_datasets_in(storage.absolute(folder) + ending) == flows
