"""What gwm prepare refuses before anything is written; that it works is shown by the tour."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from gwm.cli.main import main
from gwm.commands.prepare import prepare
from gwm.common.errors import GwmError
from gwm.config import PrepareConfig


def without_videos(config: PrepareConfig, folder: Path) -> PrepareConfig:
    (folder / "empty").mkdir()
    return replace(config, videos=str(folder / "empty"))


def with_wrong_weights(config: PrepareConfig, folder: Path) -> PrepareConfig:
    (folder / "weights.pth").write_bytes(b"no weights")
    flow = replace(config.estimate_flow, estimator="raft_small", weights=str(folder / "weights.pth"))
    return replace(config, estimate_flow=flow)


@pytest.mark.parametrize(
    ("change", "sentence"), [(without_videos, "no video"), (with_wrong_weights, r"estimate_flow\.weights")]
)
def test_what_cannot_be_done_leaves_nothing_behind(
    change: Callable[[PrepareConfig, Path], PrepareConfig], sentence: str, stages, make_video, tmp_path: Path
) -> None:
    make_video(num_frames=9)
    with pytest.raises(GwmError, match=sentence):
        prepare(change(stages.config(), tmp_path))
    assert not (tmp_path / "flow").exists()


def test_an_output_of_another_configuration_is_refused(stages, make_video) -> None:
    make_video(num_frames=9)
    stages.job(stages.config())
    with pytest.raises(GwmError, match=r"decode\.stride"):
        prepare(stages.config(decode={"stride": 2}))


def test_a_local_job_whose_inputs_all_fail_stops_early(
    without_ray: None, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (videos := tmp_path / "videos").mkdir()
    for number in range(12):
        (videos / f"{number}.mp4").write_bytes(b"no video")
    words = ["prepare", str(videos), str(tmp_path / "flow"), "estimate_flow.estimator=dis"]
    assert main([*words, "placement.watched_units=4"]) == 1
    assert "4 of the last 4 units failed" in capsys.readouterr().err
    assert len([*(tmp_path / "flow/quarantine").iterdir()]) == 4
