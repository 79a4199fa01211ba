"""Lists and Parquet files may be strangers' data. Every address here is that of a server of the test's own."""

import io
import json
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from gwm.cli.main import main
from gwm.common.console import PUBLIC_ONLY, REFUSED, say_once, split_mark
from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits
from gwm.inputs.contents import read_contents
from gwm.inputs.files import open_input, present, read_input
from gwm.inputs.kinds import Source, is_web
from gwm.inputs.reach import Reach, located
from gwm.inputs.sources import find_images
from gwm.io import storage
from tests.helpers.input_files import encoded, put
from tests.helpers.web_server import web_server

ALLOWS, TRUSTED = "decode.trust_lists=true allows", "decode.trust_lists=true"


@pytest.fixture(autouse=True)
def nothing_said_yet() -> None:
    say_once.cache_clear()


def mark_of(entry: str, folder: str, trust_lists: bool | None = None) -> str:
    return split_mark(Reach(folder, trust_lists, lambda: is_web(entry)).marked(*located(entry, folder)))[0]


def with_paths(*paths: str) -> bytes:
    images = pa.array(
        [{"path": each} for each in paths], pa.struct({"bytes": pa.binary(), "path": pa.string()})
    )
    pq.write_table(pa.table({"image": images}), file := io.BytesIO())
    return file.getvalue()


def test_where_the_entries_of_a_list_may_lead() -> None:
    """Nothing is opened."""
    own = [
        "/a.jpg",
        "~/a.jpg",
        "file:///a.jpg",
        "s3://b/a.jpg",
        "gs://b/a.jpg",
        "ftp://h/a.jpg",
        "/a.tar#member=0/a.jpg",
    ]
    hub, site, bucket = "hf://datasets/me/set/lists", "https://site.example/lists", "s3://b/lists"
    for folder, trust in ((hub, None), (site, None), (bucket, False)):
        assert {mark_of(entry, folder, trust) for entry in own} == {REFUSED}
        assert mark_of("http://!anywhere@h/a.jpg", folder, trust) == PUBLIC_ONLY
        assert {mark_of(entry, folder, True) for entry in own} == {""}
    assert {mark_of(entry, bucket) for entry in own} == {""}
    assert mark_of("http://h/a.jpg", bucket) == PUBLIC_ONLY
    assert mark_of("a.jpg", site) == PUBLIC_ONLY
    assert {mark_of(entry, hub) for entry in ("a.jpg", "../b/a.jpg", "hf://datasets/me/set@v2/a.jpg")} == {""}
    others = (
        "../../private/a.jpg",
        "hf://datasets/me/set2/a.jpg",
        "hf://datasets/me/set/../x/a.jpg",
        "hf://buckets/me/set/a",
    )
    assert {mark_of(entry, hub) for entry in others} == {REFUSED}
    assert [mark_of(entry, bucket, False) for entry in ("x/a.jpg", "../lists2/a.jpg")] == ["", REFUSED]


def test_an_entry_that_names_no_possible_user_is_a_relative_path() -> None:
    assert located("~a\0.jpg", "/lists") == ("/lists/~a\0.jpg", True)


def test_no_spelling_leads_out_of_the_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    entries = ("refused://~/a.jpg", "refused://file:///a.jpg", "local:///a.jpg", "x/../../a.jpg", "a\0.jpg")
    assert {mark_of(entry, str(tmp_path), False) for entry in entries} == {REFUSED}
    hub = "hf://datasets/me/set"
    assert mark_of(f"{hub}/a#member=0/../../private/frames", hub) == REFUSED


def test_a_list_of_paths_alone_may_name_any_file_unless_it_is_confined(
    jpegs: list[bytes], tmp_path: Path, capfd: Any
) -> None:
    for name in ("set/in.jpg", "set2/out.jpg", "set/frames/1.jpg"):
        storage.write_bytes(f"{tmp_path}/{name}", jpegs[0])
    for name in ("link.jpg", "frames/2.jpg"):
        (tmp_path / "set" / name).symlink_to(tmp_path / "set2/out.jpg")
    listed = tmp_path / "set/a.txt"
    listed.write_text(f"in.jpg\n{tmp_path}/set/frames/1.jpg\n")
    assert len([*find_images(str(listed))]) == 2
    assert capfd.readouterr().err == ""
    listed.write_text(f"in.jpg\n../set2/out.jpg\n{tmp_path}/set2/out.jpg\nlink.jpg\nframes\n")
    for trust in (True, None):
        assert all(storage.exists(source.url) for source in find_images(str(listed), trust_lists=trust))
        assert capfd.readouterr().err == ""
    inside, *others = find_images(str(listed), trust_lists=False)
    assert read_input(inside.url, max_bytes=1, timeout_s=1) == jpegs[0]
    assert len(others) == 4
    for source in others:
        with pytest.raises(UnitError, match=ALLOWS):
            read_input(source.url, max_bytes=1, timeout_s=1)


@pytest.mark.parametrize("name", ["list.txt", "list.csv", "list.jsonl", "list.parquet"])
def test_one_web_address_anywhere_confines_a_list(name: str, tmp_path: Path) -> None:
    """Nothing is opened."""
    entries = ["../a.jpg", f"{tmp_path}/b.jpg", "s3://b/c.jpg", *["inside.jpg"] * 1500, "HTTPS://h/d.jpg"]
    rows = [{"path": entry} for entry in entries]
    put(tmp_path, {f"set/{name}": "\n".join(entries) if name == "list.txt" else encoded(name, rows)})
    marks = [split_mark(source.url)[0] for source in find_images(f"{tmp_path}/set/{name}")]
    assert marks == [REFUSED, REFUSED, REFUSED, "", PUBLIC_ONLY]


def test_a_downloaded_list_reaches_nothing_private_until_it_is_trusted(
    run_segment: Any, jpegs: list[bytes], tmp_path: Path
) -> None:
    with web_server(jpegs[0]) as server:
        entries = f"../passport.jpg\nown.jpg\nrows.parquet\n{server.url}/a.jpg\n{server.url}/17"
        rows = with_paths("../passport.jpg", f"{server.url}/b.jpg")
        put(
            tmp_path,
            {
                "passport.jpg": jpegs[1],
                "set/own.jpg": jpegs[2],
                "set/rows.parquet": rows,
                "set/a.txt": entries,
            },
        )
        done = run_segment(tmp_path / "set/a.txt")
        assert (done.code, server.asked) == (2, [])
        assert [row["source"] for row in done.rows if row["mask_rle"]] == ["own.jpg"]
        assert [ALLOWS in error for error in done.errors.values()] == [True] * 5
        trusted = run_segment(tmp_path / "set/a.txt", TRUSTED, "retry_quarantined=true")
        assert (trusted.code, len(trusted.rows), trusted.errors) == (0, 6, {})
        server.asked.clear()
        assert run_segment(tmp_path / "set/a.txt").rows == trusted.rows
        assert not server.asked


@pytest.mark.slow
def test_a_list_on_the_web_reaches_nothing_of_the_worker(
    run_segment: Any, jpegs: list[bytes], make_video: Any, tmp_path: Path, capfd: Any
) -> None:
    (tmp_path / "own.jpg").write_bytes(jpegs[1])
    (tmp_path / "own.parquet").write_bytes(with_paths("own.jpg"))
    video = make_video(num_frames=3)
    with web_server(jpegs[0]) as site, web_server(jpegs[2]) as inner:
        inner.files = {"/a.mp4": video.read_bytes(), "/a.parquet": with_paths("b.jpg")}
        entries = [tmp_path / "own.jpg", tmp_path / "own.parquet", video]
        entries += [f"{inner.url}/{name}" for name in ("a.jpg?w=2", "17", "a.mp4", "a.parquet")]
        site.files["/a.txt"] = "\n".join(map(str, ["beside.jpg", "rows.parquet", *entries])).encode()
        site.files["/rows.parquet"] = with_paths(
            f"{tmp_path}/own.jpg", f"{inner.url}/c.jpg", f"{inner.url}/d.mp4"
        )
        inner.files["/d.mp4"] = video.read_bytes()
        done = run_segment(f"{site.url}/a.txt", "cutouts=true", "report.num_samples=4")
        assert inner.asked == []
        assert [row["source"] for row in done.rows if row["mask_rle"]] == ["beside.jpg"]
        assert [path.name for path in done.output.glob("cutouts/**/*.*")] == ["beside.png"]
        reasons = [json.loads(path.read_text())["reason"] for path in done.output.glob("quarantine/*")]
        assert [ALLOWS in each for each in (*reasons, *done.errors.values())] == [True] * 10

        done = run_segment(f"{site.url}/a.txt", "decode.trust_lists=true", "retry_quarantined=true")
        assert (done.code, len(done.rows)) == (0, 8 + 3 * 3)
        inner.asked.clear()
        export = ["export", str(done.output), str(tmp_path / "yolo"), "format=yolo"]
        assert (main(export), inner.asked) == (1, [])
        assert ALLOWS in capfd.readouterr().err
        assert main([*export, "decode.trust_lists=true"]) == 0
    assert "!public" not in str([path.is_file() and path.read_bytes() for path in done.output.rglob("*")])


def test_the_paths_in_rows_are_judged_and_followed_once(
    jpegs: list[bytes], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("set/in.jpg", "out.jpg"):
        storage.write_bytes(f"{tmp_path}/{name}", jpegs[0])
    (path := tmp_path / "set/a.parquet").write_bytes(
        with_paths("in.jpg", "../out.jpg", "a.parquet#member=2/x.jpg")
    )
    archive = Source(url=str(path), name="a.parquet", kind="archive")
    contents = read_contents(archive)
    inside, outside, itself = (member.url for member in contents.members)
    assert not contents.notes
    monkeypatch.setenv("_GWM_TRUST_LISTS", "true")
    assert read_input(outside, max_bytes=1, timeout_s=1) == jpegs[0]
    with pytest.raises(UnitError, match="its path names a row"):
        read_input(itself, max_bytes=1, timeout_s=1)
    monkeypatch.delenv("_GWM_TRUST_LISTS")
    assert read_input(inside, max_bytes=1, timeout_s=1) == jpegs[0]
    with pytest.raises(UnitError, match=ALLOWS):
        read_input(outside, max_bytes=1, timeout_s=1)
    with pytest.raises(UnitError, match=ALLOWS), open_input(outside):
        pass


def test_a_row_of_a_storage_without_its_package_costs_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "gcsfs", None)
    with pytest.raises(UnitError, match="needs a package that is not installed"), present("gs://b/a.jpg"):
        storage.open_filesystem("gs://b/a.jpg")


@pytest.mark.parametrize("form", ["bytes", "structs", "paths"])
def test_a_column_with_lists_of_images_is_refused(form: str, jpegs: list[bytes], tmp_path: Path) -> None:
    image = {"bytes": jpegs[0], "structs": {"bytes": jpegs[0], "path": "a.jpg"}, "paths": "a.jpg"}[form]
    name = "image" if form == "paths" else "pictures"
    pq.write_table(pa.table({"id": ["a"], name: [[image, image]]}), tmp_path / "a.parquet")
    with pytest.raises(GwmError, match=f"its column {name} has a list .*: give each image a row of its own"):
        next(find_images(str(tmp_path / "a.parquet"), archives=True))


PIXELS = np.zeros((1, 2, 2, 3), np.uint8)
FLAT = pa.array([PIXELS.ravel()])


@pytest.mark.parametrize("name", ["image", "pixels"])
@pytest.mark.parametrize(
    "cells",
    [
        pytest.param(pa.StructArray.from_arrays([FLAT, [2], [2]], ["data", "height", "width"]), id="Daft"),
        pytest.param([{"height": 2, "width": 2, "nChannels": 3, "data": PIXELS.tobytes()}], id="Spark"),
        pytest.param(pa.StructArray.from_arrays([FLAT, [[2, 2, 3]]], ["data", "shape"]), id="Ray"),
        pytest.param(pa.FixedShapeTensorArray.from_numpy_ndarray(PIXELS), id="Arrow"),
        pytest.param((PIXELS / 255).tolist(), id="nested lists"),
    ],
)
def test_decoded_images_are_refused_unless_a_column_names_their_files(
    name: str, cells: Any, tmp_path: Path
) -> None:
    file = tmp_path / "a.parquet"
    for others, limits in [
        ({}, DecodeLimits()),
        ({"id": ["a"]}, DecodeLimits()),
        ({"id": ["a"]}, DecodeLimits(url_column=name)),
    ]:
        pq.write_table(pa.table({**others, name: cells}), file)
        with pytest.raises(GwmError, match=f"its column {name} holds decoded pixels: encode each image"):
            next(find_images(str(file), archives=True, limits=limits))
    pq.write_table(pa.table({name: cells, "file_name": ["a.jpg"]}), file)
    assert [source.name for source in find_images(str(file), archives=True)] == ["a.jpg"]


def test_noai_images_are_skipped_and_counted(run_segment: Any, jpegs: list[bytes], tmp_path: Path) -> None:
    with web_server(jpegs[0]) as server:
        server.answers["/no.jpg"] = [(200, {"X-Robots-Tag": "noai, noimageai"})]
        (tmp_path / "a.parquet").write_bytes(with_paths(f"{server.url}/no.jpg"))
        (urls := tmp_path / "a.txt").write_text(f"{server.url}/a.jpg\n{server.url}/no.jpg\na.parquet\n")
        done = run_segment(urls, TRUSTED)
        assert (done.summary["noai"], len(done.errors), len(done.rows)) == (2, 2, 3)
        assert all("X-Robots-Tag: noai" in error for error in done.errors.values())
        assert run_segment(urls, TRUSTED, "decode.skip_noai=false", "retry_quarantined=true").code == 0
