"""A list may name whatever the `source` of a mask names, so a filtered table of masks is an input."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from gwm.cli.main import main
from gwm.inputs.sources import find_images
from gwm.io import storage
from gwm.resume.verify import verify
from tests.helpers.fault_proxy import Faults, fault_proxy
from tests.helpers.input_files import FRAMES, pack, put, rows, write_tar
from tests.helpers.servers import Bucket


def samples(jpegs: list[bytes]) -> dict[str, bytes]:
    files = {}
    for number, jpeg in enumerate(jpegs):
        files |= {f"{number:03d}.jpg": jpeg, f"{number:03d}.json": json.dumps({"label": number}).encode()}
    return files


def listing(folder: Path, *entries: str) -> Path:
    put(folder, {"list.csv": "\n".join(["source", *entries])})
    return folder / "list.csv"


def by_source(found: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return sorted(found, key=lambda row: (row["source"], row["frame_index"] or 0))


def sources(done: Any) -> list[str]:
    return sorted(row["source"] for row in done.rows)


def test_a_filtered_table_of_masks_gives_its_rows_again(
    run_segment: Any, jpegs: list[bytes], tmp_path: Path
) -> None:
    folder = tmp_path / "in"
    for name in ("a.tar", "b.tar.gz", "c.zip"):
        pack(folder / name, samples(jpegs[:6]))
    (folder / "d.parquet").mkdir()
    pq.write_table(pa.table({"jpg": jpegs[:6], "label": range(6)}), folder / "d.parquet/0.parquet", 2)
    put(folder, {"e.tar/1.jpg": jpegs[0], "metadata.csv": "file_name,label\ne.tar/1.jpg,1"})
    options = "keep_columns=[label]", "write_alpha=true"
    whole = run_segment(folder, *options, output="whole")
    chosen = [row for row in whole.rows if str(row["label"]) in "14"]
    table = pa.Table.from_pylist(sorted(chosen, key=lambda row: str(row["label"])))
    pq.write_table(table.append_column("url", [["elsewhere.jpg"] * len(table)]), folder / "doubtful.parquet")

    done = run_segment(folder / "doubtful.parquet", *options, "report.num_samples=4")
    assert (done.code, len(done.rows)) == (0, 9)
    assert by_source(done.rows) == by_source(chosen)
    assert verify(str(done.output)) == []
    assert run_segment(folder / "doubtful.parquet", *options).summary["images"] == 0
    assert main(["export", str(done.output), str(tmp_path / "images"), "format=images"]) == 0
    assert (tmp_path / "images/a.tar/004.jpg").read_bytes() == jpegs[4]
    chosen_list = listing(folder, "a.tar/002.jpg", "c.zip/003.jpg")
    assert main(["export", str(whole.output), f"{tmp_path}/two", "format=png", f"images={chosen_list}"]) == 0
    assert sorted(path.name for path in tmp_path.glob("two/*/*.png")) == ["002.png", "003.png"]
    assert main(["evaluate", str(done.output), str(whole.output), f"output={tmp_path}/scores"]) == 0
    scores = json.loads((tmp_path / "scores/summary.json").read_text())
    assert (scores["images"], scores["agreement"]) == (9, 1)


def test_a_rerun_follows_the_list(run_segment: Any, jpegs: list[bytes], tmp_path: Path) -> None:
    folder = tmp_path / "in"
    write_tar(folder / "a.tar", samples(jpegs))

    def run(numbers: list[int], *words: str) -> tuple[int, list[int]]:
        listed = listing(folder, *(f"a.tar/{number:03d}.jpg" for number in numbers))
        done = run_segment(listed, "keep_columns=[label]", *words)
        assert all(row["key"] == f"{row['label']:03d}" for row in done.rows)
        return done.summary["images"], sorted(row["label"] for row in done.rows)

    assert run([9, 1, 3, 5, 7]) == (5, [1, 3, 5, 7, 9])
    assert run([9, 1, 3, 5, 7, 0, 4]) == (2, [0, 1, 3, 4, 5, 7, 9])
    shutil.rmtree(tmp_path / "out/ledger")
    assert run([0, 1, 3, 4, 5, 7, 9]) == (0, [0, 1, 3, 4, 5, 7, 9])
    assert run([0, 2]) == (1, [0, 1, 2, 3, 4, 5, 7, 9])
    assert verify(str(tmp_path / "out")) == []
    assert run([0, 2], "prune=true")[1] == [0, 2]
    assert len([*tmp_path.glob("out/a.tar/*.png")]) == 2
    write_tar(folder / "a.tar", samples(jpegs[::-1]))
    assert run([0, 2]) == (2, [0, 2])


def test_members_and_their_whole_archive_share_an_output(
    run_segment: Any, jpegs: list[bytes], tmp_path: Path
) -> None:
    write_tar(tmp_path / "in/a.tar", samples(jpegs[:5]))
    put(tmp_path / "in", {"all.txt": "a.tar"})
    some = listing(tmp_path / "in", "a.tar/001.jpg")
    assert len(run_segment(some).rows) == 1
    assert len(run_segment(tmp_path / "in/all.txt").rows) == 5
    done = run_segment(some)
    assert (done.summary["images"], len(done.rows)) == (0, 5)
    assert run_segment(tmp_path / "in/all.txt").summary["images"] == 0


def test_a_lists_own_keys_and_columns_count(run_segment: Any, jpegs: list[bytes], tmp_path: Path) -> None:
    write_tar(tmp_path / "a.tar", samples(jpegs[:3]))

    def run(label: str) -> tuple[int, list[tuple[str, ...]]]:
        put(tmp_path, {"list.csv": f"path,key,label\na.tar/001.jpg,x,{label}\na.tar/001.jpg,y,dog"})
        done = run_segment(tmp_path / "list.csv", "keep_columns=[label]")
        return done.summary["images"], sorted((row["source"], row["key"], row["label"]) for row in done.rows)

    second = "a.tar/001~row2.jpg", "y", "dog"
    assert run("cat") == (2, [("a.tar/001.jpg", "x", "cat"), second])
    assert run("cow") == (0, [("a.tar/001.jpg", "x", "cow"), second])


def test_what_a_list_names_in_vain_fails_alone(run_segment: Any, jpegs: list[bytes], tmp_path: Path) -> None:
    write_tar(tmp_path / "in/a.tar", samples(jpegs[:2]))
    write_tar(tmp_path / "outside.tar", samples(jpegs[:2]))
    entries = "a.tar/001.jpg", "a.tar/7.jpg", "a.tar/7.mp4", "gone.tar/1.jpg", "../outside.tar/001.jpg"
    done = run_segment(listing(tmp_path / "in", *entries), "decode.trust_lists=false")
    assert sources(done) == ["a.tar/001.jpg", "a.tar/7.jpg"]
    assert done.errors == {"a.tar/7.jpg": "a.tar has no image or video 7.jpg"}
    failures = [json.loads(path.read_text()) for path in done.output.glob("quarantine/*.json")]
    reasons = {each["source"]: each["reason"] for each in failures}
    assert reasons.keys() == {"a.tar/7.mp4", "gone.tar", "../outside.tar"}
    assert reasons["a.tar/7.mp4"] == "a.tar has no image or video 7.mp4"
    assert "outside its list's folder" in reasons["../outside.tar"]


def test_videos_clips_and_further_rows_are_named_as_their_masks_are(
    run_segment: Any, jpegs: list[bytes], make_video: Any, tmp_path: Path
) -> None:
    video = make_video("walk.mp4", num_frames=6).read_bytes()
    frames = {f"run/{number}.jpg": frame for number, frame in enumerate(FRAMES)}
    pack(tmp_path / "a.tar", {"1.mp4": video, "2.mp4": video, **frames})
    put(tmp_path, {"photo.jpg": jpegs[0], "walk.mp4": video})
    counts = {"a.tar/2.mp4": 6, "a.tar/run.frames": 4, "photo~row2.jpg": 1, "walk.mp4/frames-2-5.mp4": 3}
    done = run_segment(listing(tmp_path, *counts), "fast_path=false")
    assert (done.code, done.errors) == (0, {})
    assert sources(done) == [name for name, count in counts.items() for _ in range(count)]
    done = run_segment(listing(tmp_path, *counts, "a.tar/1.mp4"), "fast_path=false", "chunk_images=2")
    assert (done.summary["images"], len(done.rows)) == (6, 20)


@pytest.mark.usefixtures("without_ray")
@pytest.mark.parametrize("budget", [[], ["max_frames=100"]])
def test_flow_of_listed_videos_grows_with_the_list(
    budget: list[str], make_video: Any, tmp_path: Path
) -> None:
    videos = {
        f"{count}.mp4": make_video(f"{count}.mp4", num_frames=count).read_bytes() for count in (3, 4, 5)
    }
    pack(tmp_path / "a.tar", videos)

    def run(*entries: str) -> tuple[int, set[str]]:
        options = "estimate_flow.estimator=dis", "decode.short_side_px=null", *budget
        assert main(["prepare", str(listing(tmp_path, *entries)), f"{tmp_path}/flow", *options]) == 0
        num_new = json.loads((tmp_path / "flow/summary.json").read_text())["rows"]
        return num_new, {row["video"] for row in rows(f"{tmp_path}/flow")}

    assert run("a.tar/4.mp4") == (4, {"a.tar/4.mp4"})
    assert run("a.tar/3.mp4") == (3, {"a.tar/3.mp4", "a.tar/4.mp4"})
    assert run("a.tar/3.mp4", "a.tar/4.mp4") == (0, {"a.tar/3.mp4", "a.tar/4.mp4"})


def test_the_parts_of_a_table_give_each_archive_once(tmp_path: Path) -> None:
    for number in range(2):
        table = pa.table({"source": [f"../{name}.tar/{number}.jpg" for name in "ba"]})
        pq.write_table(table, tmp_path / f"part-{number}.parquet")
    found = find_images(str(tmp_path), archives=True)
    members = [(archive.name, [member.path for member in archive.members]) for archive in found]
    assert members == [("../a.tar", ["0.jpg", "1.jpg"]), ("../b.tar", ["0.jpg", "1.jpg"])]


def test_one_image_in_twenty_reads_each_needed_tar_once(
    s3: Bucket, s3_server: str, use_server: Callable[..., None], run_segment: Any, tmp_path: Path
) -> None:
    noise = np.random.default_rng(0).integers(0, 255, (40, 96, 96, 3), np.uint8)
    tar = write_tar(tmp_path / "a.tar", samples([cv2.imencode(".jpg", each)[1].tobytes() for each in noise]))
    for name in "abcd":
        storage.write_bytes(f"{s3.url}/{name}.tar", tar.read_bytes())
    entries = [f"{name}.tar/{number:03d}.jpg" for number in (38, 2, 21, 9) for name in "ca"]
    storage.write_bytes(f"{s3.url}/list.txt", "\n".join(entries).encode())
    read: list[str] = []

    def note(method: str, target: str) -> None:
        if method == "GET" and target.endswith(".tar"):
            read.append(target.rpartition("/")[2])

    with fault_proxy(s3_server, Faults(refuse=note)) as proxy:
        use_server(AWS_ENDPOINT_URL=proxy.endpoint)
        assert sources(run_segment(f"{s3.url}/list.txt")) == sorted(entries)
        assert sorted(read) == ["a.tar", "c.tar"]
        assert run_segment(f"{s3.url}/list.txt").summary["images"] == 0
        assert len(read) == 2

        before = proxy.sent_bytes
        assert main(["export", f"{tmp_path}/out", f"{tmp_path}/images", "format=images"]) == 0
        assert proxy.sent_bytes - before < tar.stat().st_size  # a member is read by its position
