"""Commands on a server that fails now and then, that refuses for good, or that cannot be used at all."""

import os
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from gwm.cli.main import main
from gwm.commands.segment import segment
from gwm.common.errors import GwmError, UnitError
from gwm.config import TrackingConfig
from gwm.formats.dataset import Dataset
from gwm.inputs import checksums
from gwm.io import retries, storage
from gwm.media.images import read_image
from gwm.media.pictures import encode_mask_png
from tests.helpers.fault_proxy import SHARES, Faults, fault_proxy
from tests.helpers.few_workers import WORDS
from tests.helpers.input_files import write_tar

BAD_DAY = Faults(slow_down=0.3, reset=0.04, lost_answer=0.04, cut_short=0.08, stall=0.04, outage_after=40)


def put(folder: Path, url: str) -> str:
    """Copies the files of a folder; returns the place."""
    for path in folder.iterdir():
        storage.write_bytes(f"{url}/{path.name}", path.read_bytes())
    return url


def results(root: str) -> list[bytes]:
    """The shards; their names depend on the place of the videos."""
    return sorted(storage.read_bytes(url) for url in storage.list_files(f"{root}/flow/shards"))


@pytest.mark.variant
def test_stages_on_a_server_that_fails_now_and_then_change_no_byte(
    s3_server: str, s3: Any, stages: Any, make_video: Callable[..., Path], use_server: Callable[..., None]
) -> None:
    make_video(num_frames=60)
    videos = put(stages.folder / "videos", f"{s3.url}/videos")
    stages.run(stages.config(output=f"{stages.folder}/here/flow"))
    # The process that decodes waits for a server that it has not reached yet for a few seconds only.
    early = replace(BAD_DAY, stall_s=0.1, outage_after=3, outage_s=1.0)
    with fault_proxy(s3_server, early) as proxy:
        use_server(AWS_ENDPOINT_URL=proxy.endpoint)
        stages.run(stages.config(videos=videos, output=f"{s3.url}/there/flow"))
    use_server(AWS_ENDPOINT_URL=s3_server)
    assert len(results(f"{s3.url}/there")) == 8
    assert results(f"{s3.url}/there") == results(f"{stages.folder}/here")
    assert sum(proxy.counts.values()) > 5, proxy.counts


@pytest.mark.slow
def test_a_session_that_expires_ends_the_job_and_costs_no_video(
    s3_server: str, s3: Any, stages: Any, make_video: Callable[..., Path], use_server: Callable[..., None]
) -> None:
    """In the middle of twelve videos; after a new sign-in, the same command does the others."""
    video, requests = make_video(num_frames=4).read_bytes(), count()
    for number in range(12):
        storage.write_bytes(f"{s3.url}/videos/{number}.mp4", video)
    config = stages.config(videos=f"{s3.url}/videos")
    expired = Faults(refuse=lambda *_: (400, "ExpiredToken") if next(requests) > 40 else None)
    with fault_proxy(s3_server, expired) as proxy:
        use_server(AWS_ENDPOINT_URL=proxy.endpoint)
        with pytest.raises(GwmError, match=r"expired.*[sS]ign in again\.$"):
            stages.run(config)
    use_server(AWS_ENDPOINT_URL=s3_server)
    assert Dataset(url=config.output).quarantined() == []
    assert {outcome.status for outcome in stages.run(config)} == {"done"}
    assert len(Dataset(url=config.output).entries()) == 12


@pytest.mark.slow
def test_videos_that_are_replaced_while_they_are_read_get_the_flow_of_what_is_there_then(
    s3_server: str, s3: Any, stages: Any, make_video: Callable[..., Path], use_server: Callable[..., None]
) -> None:
    """Four of six, at the first of their requests or at the second."""
    old, new = (make_video(num_frames=count).read_bytes() for count in (60, 44))
    for number in range(6):
        storage.write_bytes(f"{s3.url}/videos/{number}.mp4", old)
    config, gets, replaced = stages.config(videos=f"{s3.url}/videos"), Counter[int](), set[int]()

    def replace_it(method: str, target: str) -> None:
        name = target.partition("?")[0].rpartition("/")[2]
        if method == "GET" and name.endswith(".mp4"):
            number = int(name.removesuffix(".mp4"))
            gets[number] += 1
            if number < 4 and gets[number] == 1 + number % 2:
                replaced.add(number)
                storage.write_bytes(f"{s3.url}/videos/{name}", new)

    with fault_proxy(s3_server, Faults(refuse=replace_it)) as proxy:
        use_server(AWS_ENDPOINT_URL=proxy.endpoint)
        stages.run(config)
    assert len(replaced) == 4, gets
    assert Dataset(url=config.output).quarantined() == []
    use_server(AWS_ENDPOINT_URL=s3_server)
    stages.run(config)
    assert Dataset(url=config.output).quarantined() == []
    rows = Counter[str]()
    for entry in Dataset(url=config.output).entries():
        rows[entry.source] += entry.num_rows
    assert rows == {f"{number}.mp4": 44 if number in replaced else 60 for number in range(6)}


def test_inputs_that_may_not_be_read_fail_alone(
    s3_server: str,
    s3: Any,
    stages: Any,
    segment_stages: Any,
    make_video: Callable[..., Path],
    use_server: Callable[..., None],
) -> None:
    """An archived video and somebody else's photograph; credentials that are wrong end the job."""
    for name in ("archived.mp4", "open.mp4"):
        make_video(name, num_frames=8)
    videos = put(stages.folder / "videos", f"{s3.url}/videos")
    for name in ("open", "private"):
        storage.write_bytes(f"{s3.url}/photos/{name}.png", encode_mask_png(np.eye(8, dtype=np.bool_)))
    codes = {"archived.mp4": "InvalidObjectState", "private.png": "AccessDenied"}

    def refuse(method: str, target: str) -> tuple[int, str] | None:
        code = codes.get(target.partition("?")[0].rpartition("/")[2])
        return (403, code) if code and method == "GET" else None

    with fault_proxy(s3_server, Faults(refuse=refuse)) as proxy:
        use_server(AWS_ENDPOINT_URL=proxy.endpoint)
        clips = {outcome.source: outcome for outcome in stages.run(stages.config(videos=videos))}
        config = segment_stages.config(images=f"{s3.url}/photos")
        (chunk,) = segment_stages.run(config)
        codes["open.png"] = "InvalidAccessKeyId"
        with pytest.raises(GwmError, match="does not know the access key"):
            segment_stages.run(replace(config, output=f"{stages.folder}/others"))
    assert (clips["open.mp4"].status, clips["archived.mp4"].status) == ("done", "quarantined")
    assert "archived.mp4: it is archived" in clips["archived.mp4"].reason
    errors = {source: mask.error for (source, _), mask in segment_stages.masks(config).items()}
    assert errors == {"open.png": None, "private.png": f"access denied to {s3.url}/photos/private.png"}
    assert (chunk.status, chunk.num_errors) == ("done", 1)


@pytest.mark.usefixtures("without_ray")
@pytest.mark.parametrize(
    ("code", "lists_md5"),
    [("InvalidObjectState", True), ("InvalidObjectState", False), ("AccessDenied", False)],
)
def test_files_that_can_be_read_again_are_read_by_the_rerun(
    code: str,
    lists_md5: bool,
    monkeypatch: pytest.MonkeyPatch,
    s3_server: str,
    s3: Any,
    segment_stages: Any,
    make_video: Callable[..., Path],
    use_server: Callable[..., None],
) -> None:
    """Restoring a file from Glacier changes nothing in its listing."""
    folder = make_video("cold.mp4", num_frames=2).parent
    pictures = [encode_mask_png(np.eye(size, dtype=np.bool_)) for size in (8, 9, 10)]
    write_tar(folder / "cold.tar", {"a.png": pictures[0]})
    (folder / "cold.png").write_bytes(pictures[1])
    (folder / "warm.png").write_bytes(pictures[2])
    inputs, is_cold = put(folder, f"{s3.url}/inputs"), True
    config = segment_stages.config(images=inputs, max_failed_share=1.0, tracking=TrackingConfig(uri="none"))

    def refuse(method: str, target: str) -> tuple[int, str] | None:
        return (403, code) if is_cold and method == "GET" and "/cold." in target.partition("?")[0] else None

    def with_masks() -> set[str]:
        segment(config)
        return {source for (source, _), row in segment_stages.masks(config).items() if row.mask_rle}

    monkeypatch.setattr(checksums, "_lists_md5", {"/".join(s3.url.split("/")[:3]): lists_md5})
    with fault_proxy(s3_server, Faults(refuse=refuse)) as proxy:
        use_server(AWS_ENDPOINT_URL=proxy.endpoint)
        assert with_masks() == with_masks() == {"warm.png"}
        is_cold = False
        assert with_masks() == {"warm.png", "cold.png", "cold.mp4", "cold.tar/a.png"}
        assert segment(config)["units"]["done"] == 0
    assert not Dataset(url=config.output).quarantined()


def test_a_web_server_that_is_away_fails_its_own_files_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retries, "FIRST_CONTACT_S", 0.0)
    with pytest.raises(UnitError, match=r"^cannot reach the server of http://127\.0\.0\.1:1/a\.jpg$"):
        read_image("http://127.0.0.1:1/a.jpg")


def prepare(root: str, endpoint: str) -> subprocess.CompletedProcess[str]:
    """Prepares the videos below `root` in a process of its own, whose S3 server is at `endpoint`."""
    words = [f"videos={root}/videos", f"output={root}/flow", "estimate_flow.estimator=dis", *WORDS["prepare"]]
    command = [sys.executable, "-m", "gwm", "prepare", *words]
    environment = os.environ | {"AWS_ENDPOINT_URL": endpoint}
    return subprocess.run(command, capture_output=True, text=True, check=False, env=environment, timeout=570)


@pytest.mark.slow
def test_a_command_on_a_server_that_fails_changes_no_byte(
    s3_server: str, s3: Any, stages: Any, make_video: Callable[..., Path]
) -> None:
    """With an outage of eight seconds and answers that come a second late."""
    make_video(num_frames=60)
    put(stages.folder / "videos", f"{s3.url}/videos")
    with fault_proxy(s3_server, replace(BAD_DAY, stall_s=1.0, outage_s=8.0), seed=1) as proxy:
        done = prepare(s3.url, proxy.endpoint)
    assert done.returncode == 0, done.stderr
    stages.run(stages.config(decode={"clip_frames": 32, "short_side_px": 240}))
    assert results(s3.url) == results(str(stages.folder)) != {}
    assert all(proxy.counts[kind] for kind in (*SHARES, "outage")), proxy.counts


@pytest.mark.slow
def test_a_server_that_refuses_shards_ends_the_job_with_one_sentence(
    s3_server: str, s3: Any, make_video: Callable[..., Path], tmp_path: Path
) -> None:
    make_video()
    put(tmp_path / "videos", f"{s3.url}/videos")

    def refuse(method: str, target: str) -> tuple[int, str] | None:
        return (403, "AccessDenied") if method in ("PUT", "POST") and "/shards/" in target else None

    with fault_proxy(s3_server, Faults(refuse=refuse)) as proxy:
        done = prepare(s3.url, proxy.endpoint)
    assert done.returncode == 1
    _where, sentence = [line for line in done.stderr.splitlines() if line.startswith("gwm: ")]
    assert "Access denied to" in sentence
    assert "Traceback" not in done.stderr + done.stdout
    left = {storage.relative(url, f"{s3.url}/flow") for url in storage.list_files(f"{s3.url}/flow")}
    left = {path for path in left if not path.startswith(".gwm_files/")}
    assert {"dataset.json"} <= left <= {"dataset.json", "progress.json"}  # the latter after ten seconds


NO_CREDENTIALS = {
    "AWS_ACCESS_KEY_ID": None,
    "AWS_SECRET_ACCESS_KEY": None,
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    "AWS_EC2_METADATA_DISABLED": "true",
}


@pytest.mark.parametrize(
    ("role", "bucket", "environment", "words"),
    [
        ("videos", "no-such-bucket", {}, "no-such-bucket"),
        ("output", "no-such-bucket", {}, "no-such-bucket"),
        ("videos", None, NO_CREDENTIALS, "credentials"),
        ("videos", None, {"AWS_SECRET_ACCESS_KEY": "wrong-secret"}, "AWS_SECRET_ACCESS_KEY"),
        ("output", None, {"AWS_ENDPOINT_URL": "http://127.0.0.1:1"}, "AWS_ENDPOINT_URL"),
    ],
    ids=["no bucket to read", "no bucket to write", "no credentials", "wrong secret", "no server"],
)
def test_storage_that_cannot_be_used_is_one_sentence(
    role: str,
    bucket: str | None,
    environment: dict[str, str | None],
    words: str,
    s3: Any,
    make_video: Callable[..., Path],
    tmp_path: Path,
    use_server: Callable[..., None],
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    make_video()
    monkeypatch.setattr(retries, "FIRST_CONTACT_S", 1.0)
    use_server(**environment)
    places = {
        "videos": f"{tmp_path}/videos",
        "output": f"{tmp_path}/flow",
        role: f"s3://{bucket or s3.name}/x",
    }
    given = [f"{name}={place}" for name, place in places.items()]
    assert main(["prepare", *given, "estimate_flow.estimator=dis"]) == 1
    said = capfd.readouterr()
    assert said.out == ""
    (sentence,) = said.err.strip().splitlines()
    assert words in sentence
    assert "wrong-secret" not in sentence
