"""No command writes among the shards of an output, where readers would take its files for results."""

from pathlib import Path

import pytest

from gwm.cli.main import main
from gwm.common.errors import DONE, FAILED
from tests.helpers.white_objects import files_of
from tests.helpers.written_masks import NEAR, Masks, drawn, row_of


@pytest.fixture(autouse=True)
def _masks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Masks(tmp_path, [row_of("a.jpg", drawn(NEAR))])
    Path("link").symlink_to("masks/shards")


@pytest.mark.parametrize(
    "words",
    [
        ["export", "masks", "masks/shards/all.parquet"],
        ["export", "masks", "masks/shards/counts.parquet"],
        ["export", "masks", "masks/shards", "format=parquet"],
        ["export", "masks", "masks/shards/new/table", "format=parquet"],
        ["export", "masks", "masks/skipped/all.parquet"],
        ["export", "masks", "link/all.parquet"],
        ["evaluate", "masks", "my photos", "output=masks/shards"],
        ["segment", "my photos", "masks/shards/more", "model=builtin"],
        ["prepare", "my photos", "masks/ledger"],
    ],
)
def test_an_output_among_shards_is_refused(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    before = files_of("masks")
    assert main(words) == FAILED
    assert "only for gwm's own files" in capsys.readouterr().err
    assert files_of("masks") == before


@pytest.mark.parametrize(
    "output", ["masks/all.parquet", "masks/tables/shards/all.parquet", "shards/all.parquet"]
)
def test_an_export_may_lie_beside_shards_or_in_another_folder_of_that_name(output: str) -> None:
    assert main(["export", "masks", output]) == DONE
    assert Path(output).is_file()
