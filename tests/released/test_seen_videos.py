"""Models and flow of commit ac4ec322, which knew videos by their files' checksums, recognise what they did."""

import shutil
from pathlib import Path

import pytest

from gwm.formats.flow_reader import open_training_flow
from gwm.formats.seen_videos import are_seen, marks_of, read_seen_before, seen_by
from gwm.training.split import with_recordings
from tests.helpers.released import RELEASED
from tests.helpers.stages import StagesOfPrepare

STORED = RELEASED / "ac4ec322/seen"
"""Its model, which is stored without weights, trained on `loose-flow`, and started from one of `tars-flow`."""


@pytest.mark.parametrize(("videos", "is_of_initial_model"), [("tars", True), ("loose", False)])
def test_old_and_new_marks_recognise_each_others_flow(
    videos: str, is_of_initial_model: bool, tmp_path: Path
) -> None:
    stages = StagesOfPrepare(tmp_path)
    shutil.copytree(STORED / videos, tmp_path / "videos")
    stages.run(config := stages.config())
    old_url = str(STORED / f"{videos}-flow")
    old, new = open_training_flow(old_url), open_training_flow(config.output)
    for flow in (old, new):
        assert are_seen(flow, seen_by(str(STORED / "model"))).tolist() == [True] * 2
        assert are_seen(flow, read_seen_before(str(STORED / "model"))).tolist() == [is_of_initial_model] * 2
    assert are_seen(old, marks_of(new)).all()
    assert with_recordings(open_training_flow(f"[{old_url},{config.output}]")).num_recordings() == 2
