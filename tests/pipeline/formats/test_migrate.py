"""What a closed output tells its user. tests/released has the stored outputs."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from gwm.cli.main import main
from gwm.common.errors import GwmError
from gwm.formats import migrate
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import name_digest
from gwm.formats.output_kinds import check_kind
from gwm.formats.record import read_record, update_record
from tests.helpers.released import LATEST, RELEASED


def rewritten(
    stored: Path, folder: Path, *, without: str = "", options: dict[str, Any] | None = None, **keys: Any
) -> str:
    """Copies a stored output, and changes its dataset.json."""
    file = shutil.copytree(stored, folder / "output") / "dataset.json"
    record = json.loads(file.read_text()) | keys
    record["config"] |= options or {}
    record.pop(without, None)
    file.write_text(json.dumps(record))
    return str(file.parent)


def test_a_closed_record_is_never_rewritten(tmp_path: Path) -> None:
    output = rewritten(LATEST / "flow", tmp_path)
    with pytest.raises(GwmError, match="cannot be continued"):
        update_record(output, {})
    with pytest.raises(GwmError, match="cannot be continued"):
        Dataset.open(output, kind="flow", values=read_record(output).values)


def test_an_output_of_a_later_version_is_refused(tmp_path: Path) -> None:
    with pytest.raises(GwmError, match="made by a later gwm: upgrade gwm"):
        check_kind("prepare", rewritten(LATEST / "flow", tmp_path, schema_version=migrate.FORMAT_VERSION + 1))


@pytest.mark.parametrize("fault", ["no checkpoint", "no backbone"])
def test_a_closed_training_without_a_usable_checkpoint_is_not_advised_as_a_start(
    fault: str, tmp_path: Path
) -> None:
    options = {"initial_model_sha256": "0"} if fault == "no backbone" else {}
    output = rewritten(RELEASED / "fb2ae98/half", tmp_path, options=options)
    if fault == "no checkpoint":
        shutil.rmtree(Path(output, "training"))
    with pytest.raises(GwmError, match=r"choose a new output\.$"):
        check_kind("train", output)


@pytest.mark.variant
@pytest.mark.usefixtures("without_ray")
def test_closed_masks_advise_their_own_model(tmp_path: Path, capsys: Any) -> None:
    output = rewritten(RELEASED / "ff6732b/masks", tmp_path)
    model = shutil.copytree(RELEASED / "ff6732b/model", Path(output, "model"))
    photos = str(LATEST / "photos")
    assert main(["segment", photos, output]) == 1
    assert f"and add model={model} to keep" in capsys.readouterr().err
    assert main(["segment", photos, str(tmp_path / "new"), f"model={model}", "report.num_samples=0"]) == 0


def test_a_closed_distillation_advises_its_finished_teacher(tmp_path: Path) -> None:
    output = rewritten(RELEASED / "58b494cd/distillation/detector", tmp_path)
    shutil.copytree(RELEASED / "ff6732b/model", Path(output, "teacher"), dirs_exist_ok=True)
    with pytest.raises(GwmError, match=f"and add model={output}/teacher to keep"):
        check_kind("distill", output)


def test_a_closed_output_that_is_unfinished_advises_no_rerun(
    tmp_path: Path, capsys: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gwm.cli.unfinished.SILENT_AFTER_S", 0)
    output = rewritten(LATEST / "killed-masks", tmp_path)
    assert main(["export", output, str(tmp_path / "png"), "format=png"]) == 1
    advice = "finish it with the gwm that began it, or use what exists with allow_unfinished=true."
    assert f"was interrupted: {advice}" in capsys.readouterr().err


def test_videos_that_a_rerun_has_checked_are_no_longer_doubtful(tmp_path: Path) -> None:
    output = rewritten(RELEASED / "043925b6/tiff/masks", tmp_path, without="frames_as_shown")
    entries = Dataset(url=output).entries()
    videos = {entry.source for entry in entries if entry.is_video}
    assert migrate.doubtful_videos(output, entries) == (videos, videos)

    for folder, name, content in (
        ("checked-tiffs", "0a", name_digest("another") + name_digest("assumptions\0plain.tif")),
        ("checked", name_digest("hyperstack.tif").hex(), b"\n"),
    ):
        Path(output, "ledger", folder).mkdir()
        Path(output, "ledger", folder, name).write_bytes(content)
    assert migrate.doubtful_videos(output, entries) == (videos - {"plain.tif"}, videos - {"hyperstack.tif"})
