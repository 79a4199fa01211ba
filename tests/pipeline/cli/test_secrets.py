"""Secrets are used and not shown, neither by errors nor by --print-config; the tour searches what commands leave."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from gwm.cli.main import main
from gwm.common.console import without_secrets
from gwm.common.load_config import load_config
from gwm.config import PrepareConfig
from gwm.engine.resolve import resolve

URL = "https://user:secret@127.0.0.1:9/net.pth?token=secret&x=1"


@pytest.mark.variant
def test_errors_and_shown_configurations_hold_no_secret(
    tmp_path: Path,
    s3: Any,
    make_video: Any,
    capfd: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Also with the traceback that --debug shows."""
    monkeypatch.setenv("MLFLOW_TRACKING_PASSWORD", "secret")
    make_video()
    bucket, out, videos = (
        "s3://key:secret@no-such-bucket-here",
        f"output={tmp_path}/out",
        f"videos={tmp_path}/videos",
    )
    whole = [
        videos,
        out,
        f"tracking.uri={URL}",
        f"estimate_flow.weights={URL}",
        "estimate_flow.estimator=dis",
    ]
    for code, words in (
        (0, ["prepare", "--print-config", *whole]),
        (0, ["prepare", "--dry-run", *whole]),
        (1, ["prepare", f"videos={bucket}/videos", out]),
        (1, ["prepare", videos, f"output={bucket}/flow"]),
        (1, ["prepare", f"videos={s3.url}/x?token=secret", out]),
        (1, ["prepare", videos, out, f"estimate_flow.weight={URL}"]),
        (1, ["prepare", videos, out, f"estimate_flow.iterations={URL}"]),
        (1, ["train", f"flow={URL}", out]),
        (1, ["segment", f"images={tmp_path}", f"model={URL}", out]),
        (1, ["evaluate", "dataset=davis2016", f"data={bucket}/davis", f"masks={bucket}/masks", out]),
        (1, ["verify", f"{bucket}/flow"]),
    ):
        assert main([*words, "--debug"]) == code, words
        said = "".join(capfd.readouterr())
        assert said
        assert "secret" not in said.replace("AWS_SECRET_ACCESS_KEY", "").replace("without_secrets", ""), words
    assert not (tmp_path / "out").exists()


def test_a_run_goes_on_with_another_token_in_a_url(tmp_path: Path) -> None:
    for token in ("first", "second"):
        words = ["videos=in", "output=out", f"estimate_flow.weights=https://host/weights?token={token}"]
        config = load_config(PrepareConfig, None, words)
        resolve("prepare", replace(config, output=str(tmp_path)), None).begin()


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("https://user:p@ss@host/a?b=c&d=e.", "https://host/a"),
        ("s3://key:secret@bucket/a: gone", "s3://bucket/a: gone"),
        ('{"a": "https://h/x?t", "b": 1}', '{"a": "https://h/x", "b": 1}'),
        ("s3://bucket/clip-?.mp4", "s3://bucket/clip-?.mp4"),
        ("/data/clip?.mp4?x=1", "/data/clip?.mp4?x=1"),
        ("mail@example.org", "mail@example.org"),
    ],
)
def test_what_counts_as_a_secret(text: str, shown: str) -> None:
    assert without_secrets(text) == shown
