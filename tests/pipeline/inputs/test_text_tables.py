"""Lists as people and spreadsheets save them, their limits, and what holds for any list at all."""

import csv
import io
import json
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gwm.common.console import say_once
from gwm.common.errors import GwmError, UnitError
from gwm.common.limits import (
    MAX_ENTRY_CHARACTERS,
    MAX_LIST_COLUMNS,
    MAX_ROW_CHARACTERS,
    MAX_ROW_CLIPS,
    MAX_ROW_DEPTH,
)
from gwm.config import DecodeLimits
from gwm.inputs.clip_lists import RowWithDecimalCommas, clips_of
from gwm.inputs.columns import kept
from gwm.inputs.kinds import Source
from gwm.inputs.sources import find_images, find_videos, unpacked
from gwm.inputs.text_tables import text_rows
from gwm.media.video import probe
from tests.helpers import properties
from tests.helpers.input_files import FRAMES, Said, encoded, pack, put

SEEDED = properties.seeded(60)
VIDEO = Source(url="/a.mp4", name="a.mp4", kind="video")
CAPTIONS = st.lists(st.text("ab ,;\"'\n\t#\\é").map(str.strip), min_size=1, max_size=6)


def read(text: str, suffix: str = ".csv") -> list[tuple[object, object]]:
    """Each row's entry and caption."""
    rows = text_rows(io.BytesIO(text.encode()), "list", suffix, None)
    return [(entry, dict(kept(row, ["caption"])).get("caption")) for entry, row in rows]


def found(folder: Path, name: str, content: str | bytes, **options: Any) -> list[Source]:
    put(folder, {name: content})
    return [*find_images(str(folder / name), keep_columns=["caption"], limits=DecodeLimits(**options))]


@pytest.mark.parametrize(
    "text",
    [
        'path, caption\na.jpg, one\nb.jpg, "two, three"\n',
        'PATH , CAPTION \ra.jpg,one\rb.jpg,"two, three"',
        '\ufeff"File Name";"Caption"\r\n"a.jpg";"one"\r\n;\r\n\r\n"b.jpg";"two, three"\r\n',
        "Image, video and more\nSource;https://example.org\n"
        + ";\n" * 20
        + "path;caption\na.jpg;one\nb.jpg;two, three\n",
        "Image;;\nnr;FileName;caption\n1;a.jpg;one\n2;b.jpg;two, three\n",
        "My photographs\nCaption;Image link\none;a.jpg\ntwo, three;b.jpg\n",
        "sep=|\npath|caption\na.jpg|one\npath|caption\nb.jpg|two, three\n",
        "path\tcaption\t\t\na.jpg\tone\t\t\nb.jpg\ttwo, three\n",
    ],
)
def test_a_saved_table_reads_like_a_clean_one(text: str) -> None:
    assert read(text) == [("a.jpg", "one"), ("b.jpg", "two, three")]


def test_a_header_shows_the_delimiter_whatever_the_suffix_is() -> None:
    assert read("path;caption\n a.jpg ; one \n", ".tsv") == [("a.jpg", "one")]


def test_json_that_is_not_in_lines_is_named() -> None:
    assert read('{"url": "a.jpg",}\n{"url": "b.jpg"}', ".jsonl") == [
        ("line 1 (not valid JSON)", None),
        ("b.jpg", None),
    ]
    with pytest.raises(UnitError, match="it holds a JSON array"):
        read('[\n{"url": "a.jpg"}\n]', ".jsonl")


def test_a_row_is_not_taken_for_the_header() -> None:
    assert read("a.jpg,image\nb.mp4,video\n") == [("a.jpg", None), ("b.mp4", None)]


@pytest.mark.parametrize("name", ["list.csv", "list.jsonl", "list.parquet"])
def test_the_case_and_spaces_of_headings_do_not_matter(name: str, tmp_path: Path) -> None:
    row = {" My Video": "a.mp4", "KEY ": "7", " Caption": "one", "Start (s)": "1", "END_S": "2"}
    (clip,) = found(tmp_path, name, encoded(name, [row]), url_column="my_video")
    assert (clip.name, clip.key, clip.columns) == ("a.mp4/1-2.mp4", "7", (("caption", "one"),))


@pytest.mark.parametrize("name", ["a.parquet", "a.tar", "metadata.csv"])
def test_nor_do_they_in_what_describes_images(name: str, tmp_path: Path) -> None:
    if name == "a.tar":
        pack(tmp_path / name, {"a.jpg": FRAMES[0], "a.json": b'{"Caption ": "one"}'})
    elif name == "a.parquet":
        put(tmp_path, {name: encoded(name, [{"image": FRAMES[0], "Caption ": "one"}])})
    else:
        put(tmp_path, {"a.jpg": FRAMES[0], name: "File Name, Caption \na.jpg, one"})
    inputs = find_images(str(tmp_path), archives=True, keep_columns=["caption"])
    assert [each.columns for each in unpacked(inputs, DecodeLimits(), 1, ["caption"])] == [
        (("caption", "one"),)
    ]


@SEEDED
@given(CAPTIONS, st.sampled_from(",;\t"), st.sampled_from([csv.QUOTE_MINIMAL, csv.QUOTE_ALL]), st.booleans())
def test_what_a_csv_writer_wrote_is_read_back(
    captions: list[str], delimiter: str, quoting: Any, is_path_first: bool
) -> None:
    rows = [(f"{number}.jpg", caption) for number, caption in enumerate(captions)]
    writer = csv.writer(text := io.StringIO(), delimiter=delimiter, quoting=quoting)
    writer.writerows(row if is_path_first else row[::-1] for row in [("path", "caption"), *rows])
    assert read(text.getvalue()) == rows


@SEEDED
@given(
    st.lists(st.text('a "'), min_size=1, max_size=8),
    st.sampled_from(",\t"),
    st.sampled_from([".jpg", ""]),
    st.booleans(),
)
def test_no_row_is_lost_to_a_quotation_mark_that_nobody_escaped(
    captions: list[str], delimiter: str, suffix: str, is_path_first: bool
) -> None:
    rows = [(f"{number}{suffix}", caption) for number, caption in enumerate(captions)]
    lines = (delimiter.join(row if is_path_first else row[::-1]) for row in [("path", "caption"), *rows])
    assert [entry for entry, _ in read("\n".join(lines))] == [entry for entry, _ in rows]


@pytest.mark.parametrize("delimiter", ",\t")
@pytest.mark.parametrize("last", ['the "last" but one', 'a nail of 3"', "no mark"])
def test_a_quotation_that_is_never_closed_stays_text(last: str, delimiter: str) -> None:
    rows = [("a.jpg", '"Squares never rest, says the'), ("b.jpg", "ground"), ("c.jpg", last)]
    assert read("\n".join(map(delimiter.join, [("url", "caption"), *rows]))) == rows
    assert read("\n".join(delimiter.join(row[::-1]) for row in [("url", "caption"), *rows])) == rows


def test_cells_without_a_heading_are_named(tmp_path: Path, capsys: Said) -> None:
    say_once.cache_clear()
    assert len(found(tmp_path, "list.csv", "path,caption\na.jpg,one, two\n")) == 1
    assert (
        "have no heading are left out; a text with ',' in it needs quotation marks" in capsys.readouterr().err
    )


@SEEDED
@given(st.lists(st.text(), min_size=1, max_size=4))
def test_json_lines_are_read_back(captions: list[str]) -> None:
    rows = [{"url": f"{number}.jpg", "caption": caption} for number, caption in enumerate(captions)]
    text = "\n".join(json.dumps(row, ensure_ascii=False) for row in rows)
    assert [row for _, row in text_rows(io.BytesIO(text.encode()), "list", ".jsonl", None)] == rows


PIECES = [
    *b'"""",,;\t\n\n\r {}[]:#\\\0\xff',
    b"path",
    b"caption",
    b"a.jpg",
    b"sep=",
    b'{"url":',
    b"null",
    b"x://",
]
ANY_FILE = st.lists(
    st.sampled_from([bytes([each]) if isinstance(each, int) else each for each in PIECES])
).map(b"".join)


@SEEDED
@given(ANY_FILE, st.sampled_from([".txt", ".csv", ".tsv", ".jsonl"]), st.sampled_from([None, "caption"]))
def test_any_file_gives_at_most_a_row_for_each_line_or_is_refused(
    content: bytes, suffix: str, wanted: str | None
) -> None:
    with suppress(UnitError):
        assert len([*text_rows(io.BytesIO(content), "list", suffix, wanted)]) <= len(content.splitlines())


@SEEDED
@given(st.lists(st.tuples(st.floats(0, 1e6), st.floats(0, 1e6)), min_size=1, max_size=4))
def test_clips_are_read_back(spans: list[tuple[float, float]]) -> None:
    assert [clip.span_s for clip in clips_of(VIDEO, {"clips": json.dumps(spans)}, None, 1)] == spans
    for start, end in spans:
        (clip,) = clips_of(VIDEO, RowWithDecimalCommas(start=start, end=str(end).replace(".", ",")), None, 1)
        assert clip.span_s == (start, end)


@SEEDED
@given(st.dictionaries(st.sampled_from(["clips", "start", "end"]), st.text("019:.,e+-[] ٣") | st.floats()))
def test_any_cell_gives_an_input(row: dict[str, object]) -> None:
    assert {clip.url for clip in clips_of(VIDEO, {"end": None} | row, None, 1)} == {VIDEO.url}


@pytest.mark.parametrize("name", ["list.csv", "list.jsonl", "list.parquet"])
def test_a_long_caption_is_ordinary_and_a_long_entry_fails_alone(name: str, tmp_path: Path) -> None:
    rows = [
        {"url": "a.jpg", "caption": "x" * 200_000},
        {"url": "x" * (MAX_ENTRY_CHARACTERS + 1), "caption": ""},
    ]
    first, second = found(tmp_path, name, encoded(name, rows))
    assert (first.name, first.columns) == ("a.jpg", (("caption", "x" * 200_000),))
    assert second.name == "entry 2 (over 16,384 characters)"


@pytest.mark.parametrize("depth", [MAX_ROW_DEPTH, 900, 100_000])
def test_a_deep_row_fails_alone(depth: int, tmp_path: Path) -> None:
    content = f'{{"url": "a.jpg", "caption": {"[" * depth}{"]" * depth}}}\n{{"url": "b.jpg"}}'
    assert [each.name for each in found(tmp_path, "a.jsonl", content)] == [
        "line 1 (nested over 100 deep)",
        "b.jpg",
    ]


def test_a_row_with_too_many_clips_fails_alone(tmp_path: Path) -> None:
    put(tmp_path, {"a.csv": f"url,clips\na.mp4,{'[0 1]' * (MAX_ROW_CLIPS + 1)}\nb.mp4,[0 1]\n"})
    refused, other = find_videos(str(tmp_path / "a.csv"))
    assert other.span_s == (0, 1)
    with pytest.raises(UnitError, match="has over 100,000 clips"):
        probe(refused)


@pytest.mark.parametrize(
    ("name", "start", "piece", "count", "reason"),
    [
        ("a.txt", "a.jpg\n", "x", MAX_ROW_CHARACTERS + 1, "line 2 has over 16,777,216 characters"),
        (
            "a.csv",
            'url,text\na.jpg,"',
            "x" * 2**20 + "\n",
            17,
            "a quotation in it has over 16,777,216 characters",
        ),
        ("a.csv", "url", ",x", MAX_LIST_COLUMNS, "it has over 10,000 columns"),
    ],
    ids=["line", "quotation", "columns"],
)
def test_a_list_past_a_limit_is_refused(
    name: str, start: str, piece: str, count: int, reason: str, tmp_path: Path
) -> None:
    with pytest.raises(GwmError, match=reason):
        found(tmp_path, name, start + piece * count)


@pytest.mark.parametrize("name", ["a.csv", "a.txt", "a.jsonl"])
@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-be", "utf-8-sig"])
def test_a_list_from_windows_reads_like_a_clean_one(encoding: str, name: str, tmp_path: Path) -> None:
    table = "path\tcaption\r\ncafé.jpg\tZürich\r\n"
    text = '{"path": "café.jpg", "caption": "Zürich"}\r\n' if name == "a.jsonl" else table
    (image,) = found(tmp_path, name, text.encode(encoding))
    assert (image.name, image.columns) == ("café.jpg", (("caption", "Zürich"),))


def test_an_unknown_encoding_matters_only_in_the_cells_that_are_used(tmp_path: Path) -> None:
    content = "path,caption,place\n" + "a.jpg,plain,Москва\n" * 3000
    assert [each.name for each in found(tmp_path, "a.csv", content.encode("cp1251"))] == ["a.jpg"]
    for row, cell in (("b.jpg,кошка", "caption"), ("кошка.jpg,plain", "file name")):
        with pytest.raises(GwmError, match=f"the {cell} in its row 3001 is not Unicode"):
            found(tmp_path, "a.csv", (content + row).encode("cp1251"))


@pytest.mark.parametrize(("place", "encoding"), [("Wrocław", "cp1250"), ("Zürich", "cp1252")])
def test_no_code_page_is_guessed(place: str, encoding: str, tmp_path: Path) -> None:
    with pytest.raises(GwmError, match="the caption in its row 1 is not Unicode; save the file as UTF-8"):
        found(tmp_path, "a.csv", f"path;caption\r\na.jpg;{place}\r\n".encode(encoding))
    put(tmp_path, {"b.csv": f"path;{place}\r\na.jpg;1\r\n".encode(encoding)})
    with pytest.raises(GwmError, match="its header is not Unicode"):
        [*find_images(str(tmp_path / "b.csv"), keep_columns=[place])]


def test_accents_as_macos_stores_them_find_their_file(tmp_path: Path) -> None:
    put(tmp_path, {"café.jpg": FRAMES[0]})
    assert [each.name for each in found(tmp_path, "a.txt", "cafe\N{COMBINING ACUTE ACCENT}.jpg")] == [
        "café.jpg"
    ]
