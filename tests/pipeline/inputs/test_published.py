"""Datasets are read as their makers publish them, and whatever is left out or chosen is said."""

import json
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from gwm.cli.command_line import read_command_line
from gwm.cli.main import main
from gwm.commands.prepare import prepare
from gwm.commands.segment import segment
from gwm.common.console import say_once
from gwm.common.errors import GwmError
from gwm.config import DecodeLimits
from gwm.extras.demo.scenes import write_video
from gwm.extras.recordings.file_names import parse_recording_name
from gwm.inputs.contents import read_contents
from gwm.inputs.patterns import expand_braces
from gwm.inputs.sources import find_images, find_videos
from gwm.roi.files import key_for, say_rivals
from tests.helpers.input_files import FRAMES, Said, pack, put, rows
from tests.helpers.stages import StagesOfPrepare, StagesOfSegment, moving_texture
from tests.helpers.web_server import web_server

pytestmark = pytest.mark.usefixtures("without_ray")


@pytest.fixture(autouse=True)
def _nothing_said_yet() -> None:
    say_once.cache_clear()


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("s-{008..010}.tar", "s-008.tar s-009.tar s-010.tar"),
        ("{8..10}", "8 9 10"),
        ("{00..04..2}", "00 02 04"),
        ("{train,val}/{0..1}", "train/0 train/1 val/0 val/1"),
        ("a{b}", "a{b}"),
    ],
)
def test_braces_expand_as_in_webdataset(pattern: str, expected: str) -> None:
    import braceexpand

    assert expand_braces(pattern) == expected.split() == [*braceexpand.braceexpand(pattern)]


def test_a_missing_file_of_a_range_fails_until_it_is_there(tiny_model: str, tmp_path: Path) -> None:
    for number in (0, 1):
        pack(tmp_path / f"in/{number}.tar", {"a.jpg": FRAMES[0]})
    masks = str(tmp_path / "masks")
    command = ["segment", f"{tmp_path}/in/{{0..2}}.tar", masks, f"model={tiny_model}"]
    assert main(command) == 2
    assert "2.tar" in Path(masks, "report.html").read_text()
    pack(tmp_path / "in/2.tar", {"a.jpg": FRAMES[0]})
    assert main(command) == 0
    assert [row["source"] for row in rows(masks)] == [f"{number}.tar/a.jpg" for number in range(3)]


def test_braces_may_offer_a_choice_of_formats(tmp_path: Path) -> None:
    put(tmp_path, {"a.jpg": FRAMES[0], "b.png": FRAMES[0]})
    assert [each.name for each in find_images(f"{tmp_path}/{{a,b}}.{{jpg,png}}")] == ["a.jpg", "b.png"]


def test_a_range_names_its_shards_and_then_the_missing_ones(tmp_path: Path) -> None:
    for name in ("train/s-00", "train/s-01", "train/s-03", "val/s-00", "test/s-00"):
        pack(tmp_path / f"{name}.tar", {"a.jpg": FRAMES[0]})
    found = find_images(f"{tmp_path}/{{train,val}}/s-{{00..01}}.tar", archives=True)
    assert [each.name for each in found] == [
        "train/s-00.tar",
        "train/s-01.tar",
        "val/s-00.tar",
        "val/s-01.tar",
    ]
    with web_server(b"") as server:
        on_web = [*find_images(f"{server.url}/s-{{08..09}}.tar", archives=True)]
    assert [(each.url, each.kind) for each in on_web] == [
        (f"{server.url}/s-0{n}.tar", "archive") for n in (8, 9)
    ]


@pytest.mark.parametrize("suffix", ["tar", "zip"])
def test_each_image_gets_the_caption_of_its_own_name(suffix: str, tmp_path: Path) -> None:
    captions = {"ball": "a", "ball.v2": "b", "cat": "c", "cat.1": "d", "cat.2": None, "dog.jpg": "e"}
    members = {f"{stem.removesuffix('.jpg')}.jpg": FRAMES[0] for stem in captions}
    members |= {
        f"{stem}.json": json.dumps({"caption": text}).encode() for stem, text in captions.items() if text
    }
    found = read_contents(pack(tmp_path / f"a.{suffix}", members), ["caption"]).members
    assert [dict(each.columns).get("caption") for each in found] == [*captions.values()]


@pytest.mark.parametrize("archive", ["a.tar", "a.tar.gz", "a.zip"])
def test_frames_in_archives_are_videos_and_their_annotations_are_not(
    archive: str, stages: StagesOfPrepare, segment_stages: StagesOfSegment, tmp_path: Path
) -> None:
    names = (
        "JPEGImages/dog/{:03d}.jpg",
        "Annotations/dog/{:03d}.png",
        "cat.{:03d}.jpg",
        "cat.{:03d}.depth.png",
    )
    pack(
        tmp_path / "videos" / archive,
        {name.format(n): frame for name in names for n, frame in enumerate(FRAMES)},
    )
    expected = [(f"{archive}/{video}.frames", n) for video in ("JPEGImages/dog", "cat") for n in range(4)]
    prepare(flow := stages.config())
    assert [(row["video"], row["frame_index"]) for row in rows(flow.output)] == expected
    summary = segment(masks := segment_stages.config(frames=True, write_files=True))
    assert [(row["source"], row["frame_index"]) for row in rows(masks.output)] == expected
    assert summary["overlays"]["written"] == 2
    assert main(["export", masks.output, str(tmp_path / "davis"), "format=davis"]) == 0
    assert len([*(tmp_path / "davis/JPEGImages").rglob("*.jpg")]) == 8


@pytest.mark.parametrize("root", ["", "train/"])
@pytest.mark.parametrize(
    "folders",
    [
        ("JPEGImages/480p", "Annotations_unsupervised/480p"),
        ("JPEGImages", "Annotations"),
        ("images", "masks"),
    ],
)
def test_annotations_beside_images_are_left_out_unless_asked_for(
    root: str, folders: tuple[str, str], tmp_path: Path, capsys: Said
) -> None:
    put(
        tmp_path,
        {f"{root}{folder}/dog/{n:05d}.jpg": each for folder in folders for n, each in enumerate(FRAMES)},
    )
    assert [each.name for each in find_videos(str(tmp_path))] == [f"{root}{folders[0]}/dog"]
    assert "decode.read_annotations=true" in capsys.readouterr().err
    assert len([*find_videos(str(tmp_path), limits=DecodeLimits(read_annotations=True))]) == 2
    assert len([*find_videos(str(tmp_path / root / folders[1]))]) == 1


METADATA = {
    "jsonl": ("metadata.jsonl", '{"file_name": "dog/1.jpg", "text": "é, a"}\n'.encode()),
    "jsonl by PowerShell": (
        "metadata.jsonl",
        '{"file_name": "dog\\\\1.jpg", "text": "é, a"}\r\n'.encode("utf-8-sig"),
    ),
    "csv": ("metadata.csv", 'file_name,text\n./dog/1.jpg,"é, a"\n'.encode()),
    "csv by Excel": ("metadata.csv", "file_name;text\r\ndog\\1.jpg;é, a\r\n;\r\n".encode("utf-8-sig")),
    "parquet": ("metadata.parquet", None),
}


@pytest.mark.parametrize("form", METADATA)
def test_a_metadata_file_gives_the_columns_of_its_split(form: str, tmp_path: Path, capsys: Said) -> None:
    name, content = METADATA[form]
    put(
        tmp_path,
        {"train/dog/1.jpg": FRAMES[0], "train/dog/other.jpg": FRAMES[1], f"train/{name}": content or b""},
    )
    if content is None:
        pq.write_table(pa.table({"file_name": ["dog/1.jpg"], "text": ["é, a"]}), tmp_path / "train" / name)
    found = find_images(str(tmp_path), archives=True, keep_columns=["text"])
    assert [each.columns for each in found] == [(("text", "é, a"),), ()]
    assert "has no row for some files" in capsys.readouterr().err


def test_a_metadata_file_is_read_in_unicode_and_refused_in_a_code_page(tmp_path: Path) -> None:
    put(tmp_path, {"a.jpg": FRAMES[0], "metadata.csv": "file_name,text\r\na.jpg,é\r\n".encode("utf-16")})
    assert [each.columns for each in find_images(str(tmp_path), keep_columns=["text"])] == [(("text", "é"),)]
    put(tmp_path, {"metadata.csv": "file_name,text\r\na.jpg,é\r\n".encode("cp1252")})
    with pytest.raises(GwmError, match="the text in its row 1 is not Unicode"):
        [*find_images(str(tmp_path), keep_columns=["text"])]


CLIP_LISTS = {
    "video2dataset": b'url,clips\nv/a.mp4,"[[0.5, 1.0], [2, 2.5]]"\n',
    "as times": b"url,clips\nv/a.mp4,\"[['00:00:00.500', '00:00:01.000'], ['00:00:02.000', '00:00:02.500']]\"\n",
    "a row each": b"url,start,end\nv/a.mp4,0.5,1\nv/a.mp4,2,2.5\n",
    "by Excel": "URL;Start Time;End Time\r\nv\\a.mp4;0,5;0:00:01\r\nv\\a.mp4;00:02,0;2,5\r\n".encode(
        "utf-8-sig"
    ),
    "with tabs": b"url\tstart\tend\r\nv/a.mp4\t0.5\t1\r\nv/a.mp4\t2\t2.5\r\n",
}


@pytest.mark.parametrize("form", [*CLIP_LISTS, "parquet"])
def test_a_clip_list_names_parts_of_a_video(form: str, tmp_path: Path) -> None:
    put(
        tmp_path,
        {
            "v/a.mp4": b"",
            (name := "list.parquet" if form == "parquet" else "list.csv"): CLIP_LISTS.get(form, b""),
        },
    )
    if form == "parquet":
        pq.write_table(pa.table({"url": ["v/a.mp4"], "clips": [[[0.5, 1.0], [2.0, 2.5]]]}), tmp_path / name)
    found = [(each.name, each.span_s) for each in find_videos(str(tmp_path / name))]
    assert found == [("v/a.mp4/0.5-1.mp4", (0.5, 1)), ("v/a.mp4/2-2.5.mp4", (2, 2.5))]
    whole = find_videos(str(tmp_path / name), limits=DecodeLimits(clip_column="none"))
    assert [each.name for each in whole] == ["v/a.mp4"]


@pytest.mark.parametrize("name", ["list.csv", "list.jsonl", "list.parquet"])
def test_a_mistyped_clip_column_is_refused_with_the_columns(name: str, tmp_path: Path) -> None:
    rows = [{"url": "a.mp4"}, {"url": "b.mp4", "My Parts": "[1, 2]"}]
    put(
        tmp_path,
        {"list.csv": 'url,My Parts\na.mp4\nb.mp4,"[1, 2]"\n', "list.jsonl": "\n".join(map(json.dumps, rows))},
    )
    pq.write_table(
        pa.table({"url": ["a.mp4", "b.mp4"], "My Parts": [None, [1, 2]]}), tmp_path / "list.parquet"
    )
    found = find_videos(str(tmp_path / name), limits=DecodeLimits(clip_column="my_parts"))
    assert [each.name for each in found] == ["a.mp4", "b.mp4/1-2.mp4"]
    with pytest.raises(GwmError, match="clip_column=part, but the list's columns are url, My Parts"):
        [*find_videos(str(tmp_path / name), limits=DecodeLimits(clip_column="part"))]


@pytest.mark.parametrize("spec", ["a.txt", "*.txt", "a.csv"])
def test_a_clip_column_is_refused_for_lists_without_a_header(spec: str, tmp_path: Path) -> None:
    put(tmp_path, dict.fromkeys(("a.txt", "b.txt", "a.csv"), "a.mp4\n"))
    with pytest.raises(GwmError, match="clip_column=parts, but the list has no header"):
        [*find_videos(str(tmp_path / spec), archives=True, limits=DecodeLimits(clip_column="parts"))]


def test_only_the_frames_of_clips_are_done_and_a_bad_row_fails_alone(
    stages: StagesOfPrepare, tiny_model: str, tmp_path: Path, capsys: Said
) -> None:
    write_video(tmp_path / "a.mp4", moving_texture(30, 32, 48))
    put(
        tmp_path,
        {
            "list.csv": "url,start,end,text\na.mp4,0.25,0.5,one\na.mp4,1,,two\na.mp4,soon,9,bad\na.mp4,90,99,late\n"
        },
    )
    expected = [("a.mp4/0.25-0.5.mp4", n) for n in range(6, 12)] + [
        ("a.mp4/1-inf.mp4", n) for n in range(24, 30)
    ]
    assert prepare(flow := stages.config(videos=str(tmp_path / "list.csv")))["units"]["quarantined"] == 2
    assert [(row["video"], row["frame_index"]) for row in rows(flow.output)] == expected
    masks = str(tmp_path / "masks")
    assert main(["segment", flow.videos, masks, f"model={tiny_model}", "keep_columns=[text]"]) == 2
    assert [(row["source"], row["frame_index"]) for row in rows(masks)] == expected
    assert {row["text"] for row in rows(masks)} == {"one", "two"}
    said = capsys.readouterr().err
    assert f"gwm: 2 failures: {masks}/report.html says why." in said
    assert "decode.clip_column=none" in said
    assert "more than once" not in said
    assert "clips are in seconds" in Path(masks, "report.html").read_text()


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("path,mask\na.jpg,a.png\n", "list's column path, and not from mask; decode.url_column"),
        ("path,text\na.jpg,one\na.jpg,two\n", "names some files more than once"),
        ("path,text\na.jpg,one\n,two\n", "that name no file are left out"),
    ],
)
def test_what_a_list_loses_is_said(content: str, message: str, tmp_path: Path, capsys: Said) -> None:
    put(tmp_path, {"list.csv": content})
    assert len([*find_images(str(tmp_path / "list.csv"))]) == 1
    assert capsys.readouterr().err.count(message) == 1


def test_repeated_videos_are_reported_when_clips_are_turned_off(tmp_path: Path, capsys: Said) -> None:
    put(tmp_path, {"list.csv": "path,start,end\na.mp4,0,1\na.mp4,1,2\n"})
    assert len([*find_images(str(tmp_path / "list.csv"), limits=DecodeLimits(clip_column="none"))]) == 1
    assert "more than once" in capsys.readouterr().err
    with pytest.raises(GwmError, match=r"there is no 'a\.mp4'"):
        read_command_line("segment", None, [str(tmp_path / "list.csv"), str(tmp_path / "out")], is_here=True)


def test_another_column_can_name_the_inputs(tmp_path: Path) -> None:
    put(tmp_path, {"list.csv": "path,mask\na.jpg,a.png\n"})
    (found,) = find_images(str(tmp_path / "list.csv"), limits=DecodeLimits(url_column="Mask"))
    assert found.name == "a.png"
    with pytest.raises(GwmError, match="the list's columns are path, mask"):
        [*find_images(str(tmp_path / "list.csv"), limits=DecodeLimits(url_column="link"))]


@pytest.mark.parametrize(
    "words",
    [["keep_columns=[url, text]"], ["keep_columns=[url,", "text]"], ["keep_columns=['url', \"text\"]"]],
)
def test_lists_in_options_may_have_spaces(words: list[str]) -> None:
    assert read_command_line("segment", None, ["in", *words, "out"], is_here=False).keep_columns == (
        "url",
        "text",
    )


@pytest.mark.parametrize(
    ("name", "keys", "used", "message"),
    [
        ("5/24/09/12/video.mp4", {"5", "12"}, "5", "two files that fit"),
        ("site/5/24/09/12.mp4", {"5", "12"}, "5", "two files that fit"),
        ("yard/gate/a.mp4", {"yard", "gate"}, "gate", "two files that fit"),
        ("yard/gate/a.mp4", {"yard", "yard/gate"}, "yard/gate", ""),
        ("5/24/09/12/video.mp4", {"12"}, "12", "is used for both"),
    ],
)
def test_a_region_that_two_names_fit_is_said(
    name: str, keys: set[str], used: str, message: str, capsys: Said
) -> None:
    say_rivals("zones", [name, "12/24/01/01/video.mp4"], keys)
    said = capsys.readouterr().err
    assert (key_for(name, keys), message in said, bool(said)) == (used, True, bool(message))


@pytest.mark.parametrize(
    ("name", "pattern"),
    [
        ("gate_28.05.24_143000-143004.mp4", "gate_%d.%m.%y_%H%M%S-%H%M%S"),
        ("20240528143000_20240529010101.mp4", "%Y%m%d%H%M%S_%Y%m%d%H%M%S"),
        ("2024-05-29/a_20240528_143000-150000.mp4", "%Y-%m-%d/*_%Y%m%d_%H%M%S-%H%M%S"),
    ],
)
def test_of_two_times_in_a_name_the_first_is_the_start(name: str, pattern: str) -> None:
    assert str(parse_recording_name(name, pattern=pattern).time) == "2024-05-28 14:30:00"


def test_the_files_of_an_axis_camera_have_its_serial_number() -> None:
    names = (
        "20210712/14/20210712_141048_5E30_ACCC8E123456/20210712_14/20210712_141048_5E30.mkv",
        "20210712/14/20210712_141048_5E30_ACCC8E123456/20210712_14/20210712_141548_0A1F.mkv",
        "20210713/09/20210713_090000_BEEF_ACCC8E123456/20210713_09/20210713_090000_1234.mkv",
    )
    found = [*map(parse_recording_name, names)]
    assert {each.camera for each in found} == {"ACCC8E123456"}
    assert str(found[1].time) == "2021-07-12 14:15:48"
    assert {parse_recording_name(name.rpartition("/")[2]).camera for name in names} == {""}
