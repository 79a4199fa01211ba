"""The inputs of a job are listed completely, however many of them are kept in memory."""

from itertools import islice
from pathlib import Path

import pytest

from gwm.config import PrepareConfig
from gwm.datasets import to_do


@pytest.mark.parametrize("most_kept", [1, 4, 6, 7])
def test_each_pass_gives_all_inputs_once(
    most_kept: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(to_do, "MOST_KEPT", most_kept)
    names = [f"{letter}.mp4" for letter in "abcdef"]
    for name in names:
        (tmp_path / name).write_bytes(b"video")
    inputs = to_do.JobInputs(PrepareConfig(videos=str(tmp_path), output=str(tmp_path / "flow")))
    for count in (2, 5, None, 3, None):
        assert [source.name for source in islice(inputs, count)] == names[:count]
