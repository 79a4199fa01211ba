"""Lists of web addresses: fetched at once, no entry ends the job, and no signature reaches an output."""

import json
from pathlib import Path
from typing import Any

import pytest

from gwm.cli.main import main
from gwm.inputs.web import public_url
from tests.helpers.web_server import web_server

TRUSTED = "decode.trust_lists=true"
"""The tests' servers have a private address."""
SAME = {
    "https://h/a.jpg": [
        "https://user:SECRET@h/a.jpg",
        "https://h/a.jpg?X-Amz-Algorithm=AWS4&X-Amz-Date=1&X-Amz-Signature=SECRET",
        "https://h/a.jpg?AWSAccessKeyId=SECRET&Signature=SECRET%2F&Expires=5",
        "https://h/a.jpg?X-Goog-Credential=SECRET&X-Goog-Signature=SECRET",
        "https://h/a.jpg?sv=2024&se=2026-01-01&sr=b&sp=r&sig=SECRET",
        "https://h/a.jpg?token=SECRET",
    ],
    "https://h/a.jpg?w=640": ["https://h/a.jpg?w=640&Key-Pair-Id=K&Policy=SECRET&Signature=SECRET"],
    "https://h/get.php?id=7": ["https://h/get.php?access_token=SECRET&id=7"],
}
APART = [
    "a.jpg?w=1",
    "a.jpg?w=2",
    "a.jpg?t=SECRET1",
    "a.jpg?t=SECRET2",
    "get?token=SECRET1",
    "get?token=SECRET2",
]


def test_an_address_that_is_signed_anew_is_the_same_and_others_stay_apart() -> None:
    for plain, signed in SAME.items():
        assert {*map(public_url, [plain, *signed])} == {plain}
    shown = {public_url(f"https://h/{name}") for name in APART}
    assert len(shown) == len(APART)
    assert not any("SECRET" in url for url in shown)


def test_no_entry_ends_the_job(run_segment: Any, jpegs: list[bytes], tmp_path: Path) -> None:
    with web_server(jpegs[0]) as server:
        server.wanted_at_once = 5
        server.files = {"/page.jpg": b"<html>", "/huge.jpg": bytes(2**25 + 1)}
        good = [
            f"{server.url}/{name}"
            for name in ("a.jpg?from=cdn.example", "thumb.php", "17", "flaky.jpg", "ä b.jpg")
        ]
        bad = {
            f"{server.url}/expired.jpg": "answers 403 Forbidden",
            f"{server.url}/missing": "answers 404 Not Found",
            f"{server.url}/busy.jpg": "answers 503",
            f"{server.url}/dead.jpg": "sent an incomplete response",
            f"{server.url}/page.jpg": "is not an image",
            f"{server.url}/huge.jpg": "has more than 33,554,432 bytes",
            "http://127.0.0.1:1/closed.jpg": "cannot reach the server",
            "http://[/a.jpg": "is not a valid address",
            "nothing://a.jpg": "unknown kind of URL",
            "Total": "there is no",
            f"{'long' * 100}.jpg": "longer than the system allows",
        }
        (tmp_path / "urls.txt").write_text("\n".join([*bad, *good]))
        limits = ("decode.url_timeout_s=600", f"decode.max_bytes={2**28}")
        done = run_segment(tmp_path / "urls.txt", *limits, "chunk_images=32", TRUSTED)
    assert done.code == 2
    assert {key for key, row in done.by_key.items() if row["mask_rle"]} == {*good}
    assert not {url: done.by_key[url]["error"] for url in bad if bad[url] not in done.by_key[url]["error"]}
    assert server.most_at_once > 4
    assert (server.asked.count("/thumb.php"), server.asked.count("/busy.jpg")) == (1, 3)


def test_no_slow_server_ends_the_job(run_segment: Any, jpegs: list[bytes], tmp_path: Path) -> None:
    (tmp_path / "good.jpg").write_bytes(jpegs[0])  # it has no time limit, which a busy machine could exceed
    with web_server(jpegs[0] + bytes(10**6)) as server:
        slow = [f"{server.url}/slow.jpg", f"{server.url}/drips.jpg"]
        (tmp_path / "urls.txt").write_text("\n".join([*slow, "good.jpg"]))
        done = run_segment(tmp_path / "urls.txt", "decode.url_timeout_s=0.5", TRUSTED)
    assert done.code == 2
    assert done.by_key["good.jpg"]["mask_rle"]
    assert all("took longer than decode.url_timeout_s (0.5 s)" in done.by_key[url]["error"] for url in slow)


def write_list(path: Path, url: str, signature: str, second: str = "") -> None:
    urls = [f"{url}/a.jpg?X-Amz-Signature={signature}", f"{url}/b.jpg?w=9&sig={second or signature}"]
    path.write_text(
        "".join(json.dumps({"id": number, "url": each}) + "\n" for number, each in enumerate(urls))
    )


def test_signatures_are_in_no_output_and_may_change(
    run_segment: Any, jpegs: list[bytes], tmp_path: Path, capfd: Any
) -> None:
    words = ("keep_columns=[id,url]", "cutouts=true", "report.num_samples=4", TRUSTED)
    with web_server(jpegs[0]) as server:
        write_list(tmp_path / "urls.jsonl", server.url, "SECRET%2F1", "SECRET-expired")
        first = run_segment(tmp_path / "urls.jsonl", *words)
        assert "/a.jpg?X-Amz-Signature=SECRET%2F1" in server.asked
        write_list(tmp_path / "urls.jsonl", server.url, "SECRET2")
        done = run_segment(tmp_path / "urls.jsonl", *words)
        for format_ in ("coco", "label_studio", "yolo"):
            assert (
                main(["export", str(done.output), str(tmp_path / format_), f"format={format_}", TRUSTED]) == 0
            )
    assert (first.code, done.code, done.summary["images"], len(done.rows)) == (2, 0, 1, 2)
    assert {key: row["id"] for key, row in done.by_key.items()} == {
        f"{server.url}/a.jpg": 0,
        f"{server.url}/b.jpg?w=9": 1,
    }
    assert server.asked[-1].endswith("SECRET2")  # the export has fetched them as they are signed now
    (tmp_path / "urls.jsonl").unlink()
    files = [(path, path.read_bytes()) for path in tmp_path.rglob("*") if path.is_file()]
    assert "SECRET" not in str([files, first.rows, done.rows, capfd.readouterr()])


@pytest.mark.parametrize("name", ["clip.mp4?sig=SECRET", "watch/17"])
def test_videos_on_the_web(name: str, run_segment: Any, make_video: Any, tmp_path: Path) -> None:
    with web_server(make_video(num_frames=6).read_bytes()) as server:
        (tmp_path / "urls.txt").write_text(f"{server.url}/{name}\n{server.url}/expired.mp4?sig=SECRET\n")
        done = run_segment(tmp_path / "urls.txt", TRUSTED)
    assert (done.code, len(done.rows), done.summary["overlays"]["written"]) == (2, 6, 1)
    assert "SECRET" not in str(
        [(path, path.is_file() and path.read_bytes()) for path in done.output.rglob("*")]
    )
