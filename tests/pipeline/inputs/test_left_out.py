"""Nothing that could be meant is left out silently, in any layout."""

from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from gwm.common.console import say_once
from gwm.config import DecodeLimits
from gwm.inputs.contents import read_contents
from gwm.inputs.files import read_input
from gwm.inputs.kinds import Source
from gwm.inputs.sources import find_images, find_videos, unpacked
from tests.helpers.input_files import FRAMES, Said, encoded, pack, put


@pytest.fixture(autouse=True)
def _nothing_said_yet() -> None:
    say_once.cache_clear()


def captions(spec: object, **limits: Any) -> dict[str, object]:
    decode = DecodeLimits(**limits)
    found = find_images(str(spec), archives=True, keep_columns=["caption"], limits=decode)
    return {each.name: dict(each.columns).get("caption") for each in unpacked(found, decode, 9, ["caption"])}


@pytest.mark.parametrize("table", ["metadata.jsonl", "metadata.csv", "metadata.parquet"])
@pytest.mark.parametrize(
    "place", ["loose", "beside a.zip", "beside a.tar", "inside a.zip", "inside a.tar.gz"]
)
def test_a_metadata_file_names_its_files_by_file_name_wherever_it_lies(
    place: str, table: str, tmp_path: Path
) -> None:
    images = {"x/left.jpg": FRAMES[0], "x/right.jpg": FRAMES[1]}
    rows = [
        {"url": f"https://example.org/{name}", "file_name": name, "caption": f"of {name}"} for name in images
    ]
    where, _, archive = place.partition(" ")
    metadata = {table: encoded(table, rows)}
    put(tmp_path, {"loose": images | metadata, "beside": metadata, "inside": {}}[where])
    if archive:
        pack(tmp_path / archive, images | metadata if where == "inside" else images)
    expected = {f"{archive}/{name}".lstrip("/"): f"of {name}" for name in images}
    assert captions(tmp_path) == expected
    if archive:
        assert captions(tmp_path / archive) == captions(tmp_path / "a.*") == expected


@pytest.mark.parametrize("path", ["x/a.zip/1.jpg", "x/a/1.jpg", "x/1.jpg", "1.jpg"])
def test_a_row_may_name_a_member_with_or_without_its_archive(path: str, tmp_path: Path, capsys: Said) -> None:
    pack(tmp_path / "x/a.zip", {"1.jpg": FRAMES[0], "2.jpg": FRAMES[1]})
    put(tmp_path, {"metadata.csv": f"file_name,caption\nx/b.zip/1.jpg,other\n{path},mine\n"})
    assert captions(tmp_path) == {"x/a.zip/1.jpg": "mine", "x/a.zip/2.jpg": None}
    assert "metadata.csv has no row for some files" in capsys.readouterr().err


@pytest.mark.parametrize("table", ["metadata.jsonl", "metadata.csv", "metadata.parquet"])
def test_a_row_of_a_metadata_file_may_name_several_files_or_use_another_column(
    table: str, tmp_path: Path
) -> None:
    rows = [{"left_file_name": "a.jpg", "right_file_name": "b.jpg", "mine": "c.jpg", "caption": "one"}]
    put(tmp_path, {**dict.fromkeys(("a.jpg", "b.jpg", "c.jpg"), FRAMES[0]), table: encoded(table, rows)})
    assert captions(tmp_path) == {"a.jpg": "one", "b.jpg": "one", "c.jpg": None}
    assert captions(tmp_path, url_column="mine") == {"a.jpg": None, "b.jpg": None, "c.jpg": "one"}


def test_metadata_at_the_end_of_a_long_tar_is_found_and_a_bad_one_is_named(tmp_path: Path) -> None:
    images = {f"{number:03d}.jpg": FRAMES[0] for number in range(60)}
    pack(tmp_path / "a.tar", images | {"metadata.csv": b"file_name,caption\n000.jpg,first\n"})
    assert captions(tmp_path / "a.tar")["a.tar/000.jpg"] == "first"
    pack(tmp_path / "b.zip", {"1.jpg": FRAMES[0], "metadata.parquet": b"nothing"})
    archives = find_images(str(tmp_path / "b.zip"), archives=True)
    (member,) = unpacked(archives, DecodeLimits(), 1, ["caption"])
    assert "b.zip/metadata.parquet is not a Parquet file that can be read" in member.fault


def test_masks_get_the_columns_of_a_zip_or_are_told_that_they_could(
    run_segment: Any, tmp_path: Path, capsys: Said
) -> None:
    pack(tmp_path / "in/a.zip", {"1.jpg": FRAMES[0], "metadata.csv": b"file_name,caption\n1.jpg,one\n"})
    assert [row["caption"] for row in run_segment(tmp_path / "in", "keep_columns=[caption]").rows] == ["one"]
    assert "not copied" not in capsys.readouterr().err
    assert run_segment(tmp_path / "in", output="plain").code == 0
    assert "the columns of the metadata file are not copied" in capsys.readouterr().err


def test_a_list_of_archives_gives_their_members_its_columns(tmp_path: Path) -> None:
    pack(tmp_path / "a.tar", {"1.jpg": FRAMES[0]})
    put(tmp_path, {"list.csv": "path,caption\na.tar,all\n"})
    assert captions(tmp_path / "list.csv") == {"a.tar/1.jpg": "all"}


@pytest.mark.parametrize("has_paths", [False, True])
def test_a_second_column_of_pictures_in_parquet_is_named_and_can_be_read(
    has_paths: bool, tmp_path: Path
) -> None:
    def cells(*frames: bytes) -> list[Any]:
        return [{"bytes": each, "path": "same.jpg"} if has_paths else each for each in frames]

    columns = {"front": cells(*FRAMES[:2]), "on.wrist": cells(*FRAMES[2:]), "hash": [b"12", b"34"]}
    pq.write_table(pa.table(columns | {"views": [FRAMES[:2]] * 2}), tmp_path / "a.parquet")
    archive = Source(url=str(tmp_path / "a.parquet"), name="a.parquet", kind="archive")
    for wanted, expected in ((None, FRAMES[:2]), ("front", FRAMES[:2]), ("on.wrist", FRAMES[2:])):
        contents = read_contents(archive, limits=DecodeLimits(url_column=wanted))
        assert [read_input(each.url, max_bytes=2**20, timeout_s=1) for each in contents.members] == expected
        said = " ".join(contents.notes)
        assert ("front is read, and not on.wrist; decode.url_column" in said) == (wanted is None)
        assert "its column views has a list of images" in said


@pytest.mark.parametrize("table", ["list.csv", "list.jsonl", "list.parquet"])
@pytest.mark.parametrize(
    ("others", "named"),
    [
        ({"wrist": ["b.jpg", "d.jpg", "f.jpg"], "top": ["b.png", "d.png", "f.png"]}, "wrist or top;"),
        ({"rare": ["", "", "f.mp4"]}, "rare;"),
        ({"second_image": [f"https://example.org/{number}" for number in range(3)]}, "second_image;"),
        ({"caption": ["a dog", "b.jpg", "a cat"], "page": ["https://example.org/a"] * 3}, None),
    ],
)
def test_every_other_column_of_pictures_in_a_list_is_named(
    table: str, others: dict[str, list[str]], named: str | None, tmp_path: Path, capsys: Said
) -> None:
    rows = pa.table({"path": ["a.jpg", "c.jpg", "e.jpg"], **others}).to_pylist()
    put(tmp_path, {table: encoded(table, rows)})
    assert len([*find_images(str(tmp_path / table))]) == 3
    said = capsys.readouterr().err
    assert f"column path, and not from {named}" in said if named else not said


@pytest.mark.parametrize(
    ("table", "content", "named"),
    [
        ("list.csv", "a.jpg,b.jpg\nc.jpg,d.jpg\n", "not from column 2"),
        ("list.jsonl", '{"path": "a.jpg", "views": ["b.jpg", "c.jpg"]}\n', "not from views"),
    ],
)
def test_pictures_without_a_header_or_in_a_cell_are_named(
    table: str, content: str, named: str, tmp_path: Path, capsys: Said
) -> None:
    put(tmp_path, {table: content})
    assert next(find_images(str(tmp_path / table))).name == "a.jpg"
    assert named in capsys.readouterr().err


@pytest.mark.parametrize("suffix", ["tar", "zip", "parquet"])
def test_keys_that_repeat_across_shards_lose_nothing_and_are_said(
    suffix: str, run_segment: Any, tmp_path: Path, capsys: Said
) -> None:
    def add(shard: str, key: str) -> str:
        if suffix == "parquet":
            put(tmp_path, {f"in/{shard}.parquet": encoded(suffix, [{"key": key, "jpg": FRAMES[0]}])})
        else:
            pack(tmp_path / f"in/{shard}.{suffix}", {f"{key}.jpg": FRAMES[0]})
        assert len(run_segment(tmp_path / "in").rows) == len([*(tmp_path / "in").iterdir()])
        return capsys.readouterr().err

    assert "keys repeat" not in add("a", "0") + add("b", "1")
    assert f"in b.{suffix} and c.{suffix}. Each sample gets its own mask" in add("c", "1")


def test_a_key_that_repeats_in_one_tar_keeps_its_own_sidecar(tmp_path: Path) -> None:
    """As in shards that were joined. A sidecar that was appended alone corrects the one before it."""
    parts = [
        {"0.jpg": FRAMES[0], "0.txt": b"one"},
        {"0.jpg": FRAMES[1], "0.txt": b"two"},
        {"0.txt": b"three"},
    ]
    joined = b"".join(Path(pack(tmp_path / "a.tar", part).url).read_bytes() for part in parts)
    (tmp_path / "a.tar").write_bytes(joined)
    found = read_contents(Source(url=str(tmp_path / "a.tar"), name="a.tar", kind="archive"), ["txt"]).members
    assert [dict(each.columns)["txt"] for each in found] == ["one", "three"]


CLIP = {f"clip/{number}.jpg": frame for number, frame in enumerate(FRAMES)}


@pytest.mark.parametrize(
    ("others", "frames", "message"),
    [
        ({"a.jpg": FRAMES[0], "a.right.jpg": FRAMES[1]}, True, "the field jpg is read, and not right.jpg"),
        ({"clip/1.right.jpg": FRAMES[0]}, True, "images named like *.right.jpg are left out"),
        ({"clip/right_1.jpg": FRAMES[0]}, None, "images named like right_0.jpg are left out"),
        ({"more.zip": b""}, False, ".zip files inside archives are left out"),
        ({"a.mp4": b""}, None, "still images in archives get no flow"),
    ],
)
def test_what_an_archive_loses_beside_its_frames_is_said(
    others: dict[str, bytes], frames: bool | None, message: str, tmp_path: Path
) -> None:
    contents = read_contents(pack(tmp_path / "a.tar", CLIP | others), ["caption"], frames=frames)
    assert sum(message in note for note in contents.notes) == 1


def test_the_frames_of_a_sample_are_not_said_to_be_left_out(tmp_path: Path) -> None:
    frames = {f"{clip}.{number}.jpg": each for clip in "abcde" for number, each in enumerate(FRAMES)}
    assert not read_contents(pack(tmp_path / "a.tar", frames), frames=True).notes


@pytest.mark.parametrize(
    "content",
    [
        "url,start,end\na.mp4,5e-01,1.25E+01\n",
        "url,start,end\na.mp4,.5,125e-1\n",
        'url,clips\na.mp4,"[[5.00e-01 1.25e+01]]"\n',
        'url,clips\na.mp4,"array([[5.e-01, 1.25e1]], dtype=float32)"\n',
    ],
)
def test_clip_times_may_have_exponents(content: str, tmp_path: Path) -> None:
    put(tmp_path, {"list.csv": content})
    (clip,) = find_videos(str(tmp_path / "list.csv"))
    assert (clip.name, clip.span_s) == ("a.mp4/0.5-12.5.mp4", (0.5, 12.5))
