"""Secrets are used and not shown, neither by errors nor by --print-config; the tour searches what commands leave."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gwm.cli.main import main
from gwm.common.console import without_secrets
from gwm.common.errors import GwmError
from gwm.common.load_config import config_yaml, load_config
from gwm.config import PrepareConfig
from gwm.engine.resolve import resolve
from gwm.inputs.columns import plain
from gwm.io.storage import encode_json, read_bytes
from gwm_model.networks.weights import download
from tests.helpers.properties import SEEDED
from tests.helpers.web_server import web_server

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
        ("https://me:a/b@c d#?'@mlflow.example/x failed", "https://mlflow.example/x failed"),
        ("s3://key:wJal/K7MD+bPx@bucket/a", "s3://bucket/a"),
        ("https://me:secret@cdn.example/logo@2x.png", "https://cdn.example/logo@2x.png"),
        ("http://minio:9000/logo@2x.png", "http://minio:9000/logo@2x.png"),
        ("http://[::1]:80/logo@2x.png", "http://[::1]:80/logo@2x.png"),
        ("hf://datasets/me/set@v2/a:b@c.jpg", "hf://datasets/me/set@v2/a:b@c.jpg"),
        ("s3://bucket: ask me@example.org", "s3://bucket: ask me@example.org"),
        ("mysql://db:3306/x denies 'me'@'host'", "mysql://db:3306/x denies 'me'@'host'"),
        ("https://me:a://b@mlflow.example/x failed", "https://mlflow.example/x failed"),
        ("https://me://a@b.c://d@mlflow.example/x", "https://mlflow.example/x"),
        ('s3://key:a", b@bucket/a', "s3://bucket/a"),
        ("refused://https://cdn.example/logo@2x.png", "refused://https://cdn.example/logo@2x.png"),
        ("refused://https://me:secret@cdn.example/a.png", "refused://https://cdn.example/a.png"),
        ('["see \\"https://h/x?t\\" there"]', '["see \\"https://h/x there"]'),
        ("'postgresql://db/x?password=a'b' failed", "'postgresql://db/x' failed"),
    ],
)
def test_what_counts_as_a_secret(text: str, shown: str) -> None:
    assert without_secrets(text) == shown


@SEEDED
@given(st.lists(st.sampled_from([*"/@:?#'\"<>[]%&=\\ .1aä", "://", '", ', '": ']), min_size=1).map("".join))
def test_a_password_is_hidden_whatever_characters_it_has(password: str) -> None:
    url, shown = f"postgresql+psycopg2://me:{password}@db:5432/runs", "postgresql+psycopg2://db:5432/runs"
    assert without_secrets(f"MLflow at {url} cannot be used") == f"MLflow at {shown} cannot be used"
    assert json.loads(encode_json({"uri": [url], "by": "a@b.c"})) == {"uri": [shown], "by": "a@b.c"}
    words = ["videos=in", "output=out", f"tracking.uri={url}"]
    assert f"uri: {shown}\n" in config_yaml(PrepareConfig, None, words)


def test_a_stored_value_that_looks_like_the_start_of_a_login_takes_no_other_with_it() -> None:
    content = {"a": "x://b:c", "d": "e@f.png"}
    assert json.loads(encode_json(content)) == content


def test_a_text_of_many_addresses_is_searched_once() -> None:
    text = "me@example.org " + "mysql://a:b x://a:b " * 100_000  # a search from each would take an hour
    assert without_secrets(text) == text


@pytest.mark.parametrize("password", ["hid/den", "hid/://den", 'hid", d/en'])
def test_an_address_that_its_password_makes_invalid_is_refused_without_it(
    password: str, tmp_path: Path
) -> None:
    with web_server(b"") as server:
        url = server.url.replace("://", f"://me:{password}@") + "/net.pth"
        with pytest.raises(OSError, match="must have a valid port") as refusal:
            download(url, tmp_path / "net.pth")
        assert "hid" not in str(refusal.value)
        with pytest.raises(GwmError, match=f"^{server.url}/net.pth is not a valid address"):
            read_bytes(url)
    assert not server.asked


def test_a_shown_configuration_holds_no_part_of_a_long_password() -> None:
    words = ["videos=in", "output=out", f"tracking.uri=postgresql://me:{'hidden/words ' * 20}@db/runs"]
    assert "uri: postgresql://db/runs\n" in config_yaml(PrepareConfig, None, words)


@pytest.mark.parametrize(
    ("cell", "stored"),
    [
        ("From (https://h/a.jpg?X-Amz-Signature=secret&w=6), why?", "From (https://h/a.jpg?w=6), why?"),
        ("<a href='https://h/a.jpg?token=secret'>a</a>", "<a href='https://h/a.jpg'>a</a>"),
        (["at ftp://me:se/cr?et@host/a.jpg."], '["at ftp://host/a.jpg."]'),
        ("https://me:se?cr/et@host/a.jpg?sig=secret", "https://host/a.jpg"),
        ("Who? me@example.org, at https://h/a.", "Who? me@example.org, at https://h/a."),
    ],
)
def test_a_kept_value_loses_the_secrets_of_its_urls_and_nothing_else(cell: object, stored: str) -> None:
    assert plain(cell) == stored


@pytest.mark.parametrize(
    ("word", "remedy"),
    [
        ("tracking.uri=postgresql://me:se/cret@db/runs", "set MLFLOW_TRACKING_URI on the cluster"),
        (
            "tracking.uri=postgresql://db/runs?user=me&password=secret",
            "set MLFLOW_TRACKING_URI on the cluster",
        ),
        ("estimate_flow.weights=https://host/raft.pth?X-Amz-Signature=secret", "name a bucket"),
    ],
)
def test_no_secret_is_submitted(word: str, remedy: str, capfd: pytest.CaptureFixture[str]) -> None:
    with web_server(b"") as cluster:
        assert main(["submit", "prepare", "/videos", "/flow", word, "--address", cluster.url]) == 1
    said = capfd.readouterr().err
    assert f"{word.partition('=')[0]} holds a password or a token" in said
    assert remedy in said
    assert "cret" not in said
    assert not cluster.asked
