"""Keys and `keep_columns` reach the masks' rows whole, apart from secrets, or else their input fails."""

import json
from pathlib import Path

import pytest

from gwm.cli.main import main
from gwm.common.errors import DONE, PARTIAL
from gwm.common.limits import MAX_SIDECAR_BYTES
from gwm.config import DecodeLimits
from gwm.formats.masks import MaskRow
from gwm.formats.originals import Inputs
from gwm.inputs.columns import plain
from gwm.inputs.sources import find_images, unpacked
from tests.helpers.input_files import FRAMES, encoded, pack, put, rows

PAGES = [
    "https://videos.example/watch?v=aB3dE5fG7hI",
    "https://wiki.example/index.php?title=File:Bee.jpg&&author=A+B&keyword=Bee#Legs",
    "https://shop.example/?policy=Returns&exp=3&zipcode=8000&hashtag=X",
    "Is it https://a.example/b?id=Xy7, or not? Tom&Jerry #1",
]
CAPTIONS = "file_name,caption\na.jpg,one\nb.jpg,two\na.jpg,three\na.jpg,one\na.jpg,four\n"


@pytest.mark.parametrize("text", PAGES)
def test_an_address_without_a_secret_is_kept_as_it_is(text: str) -> None:
    assert plain(text) == text
    assert plain([text]) == json.dumps([text])


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("https://me:pw@a.example/b?v=Xy7", "https://a.example/b?v=Xy7"),
        ("https://a.example/b?token=Xy7", "https://a.example/b"),
        ("https://a.example/b?X-Amz-Date=1&X-Amz-Signature=f&v=Xy7#top", "https://a.example/b?v=Xy7#top"),
        ("https://a.example/b?sv=1&se=2&sig=f", "https://a.example/b"),
        ("https://a.example/b?key=f&client_secret=f&Password=f&v=Xy7", "https://a.example/b?v=Xy7"),
        ("https://a.example/b#access_token=f", "https://a.example/b"),
        ("https://a.example/b?n=my photo&apiKey=f", "https://a.example/b?n=my photo"),
        ("https://a.example/b?u=https%3A%2F%2Fc.example%3Ftoken%3Df&v=Xy7", "https://a.example/b?v=Xy7"),
        ("See https://a.example/b?v=Xy7&token=f, please.", "See https://a.example/b?v=Xy7, please."),
    ],
)
def test_a_kept_address_loses_its_secrets(given: str, expected: str) -> None:
    assert plain(given) == expected


def test_the_key_of_a_parquet_row_is_kept_and_its_name_stays_short(tmp_path: Path) -> None:
    put(tmp_path, {"a.parquet": encoded("a.parquet", [{"image": FRAMES[0], "key": PAGES[0]}])})
    (member,) = unpacked(find_images(str(tmp_path), archives=True), DecodeLimits(), 1)
    assert (member.key, member.name) == (PAGES[0], "a.parquet/watch~0021341a865848a3.jpg")


def test_sidecars_are_read_as_saved_and_an_unreadable_one_fails_its_image(
    tiny_model: str, tmp_path: Path
) -> None:
    sidecars = {
        "page.json": json.dumps({"txt": PAGES[0]}).encode(),
        "unicode.txt": "Zürich".encode("utf-16"),
        "windows.txt": "Zürich".encode("cp1252"),
        "unused.json": '{"txt": "cat", "other": "кошка"}'.encode("cp1251"),
        "needless.json": b"{",
        "needless.txt": b"cat",
        "cyrillic.txt": "кошка".encode("cp1251"),
        "damaged.json": b'{"txt": ',
        "large.txt": b"x" * (MAX_SIDECAR_BYTES + 1),
        "below/metadata.parquet": b"nothing",
    }
    pack(tmp_path / "a.tar", sidecars | {f"{name.partition('.')[0]}.jpg": FRAMES[0] for name in sidecars})
    masks = str(tmp_path / "masks")
    options = f"model={tiny_model}", "keep_columns=[txt]"
    assert main(["segment", str(tmp_path / "a.tar"), masks, *options]) == PARTIAL
    assert {row["key"]: row["txt"] for row in rows(masks) if row["mask_rle"]} == {
        "page": PAGES[0],
        "unicode": "Zürich",
        "unused": "cat",
        "needless": "cat",
    }
    errors = {row["key"]: row["error"] for row in rows(masks)}
    assert "cyrillic.txt cannot be read: it is not Unicode" in errors["cyrillic"]
    assert "damaged.json cannot be read: it is damaged" in errors["damaged"]
    assert "large.txt cannot be read: it is larger than 1 MiB" in errors["large"]
    assert "below/metadata.parquet is not a Parquet file that can be read" in errors["below/metadata"]


@pytest.mark.parametrize("spec", ["in/list.csv", "in", "a.zip"])
def test_each_row_of_a_file_gets_a_row_of_masks(spec: str, tiny_model: str, tmp_path: Path) -> None:
    files = {"a.jpg": FRAMES[0], "b.jpg": FRAMES[1], "metadata.csv": CAPTIONS.encode()}
    put(tmp_path / "in", files | {"list.csv": CAPTIONS})
    pack(tmp_path / "a.zip", files)
    images, masks = str(tmp_path / spec), str(tmp_path / "masks")
    assert main(["segment", images, masks, f"model={tiny_model}", "keep_columns=[caption]"]) == DONE
    found = {row["source"].removeprefix("a.zip/"): row for row in rows(masks)}
    captions = {name: row["caption"] for name, row in found.items()}
    assert captions == {"a.jpg": "one", "b.jpg": "two", "a~row2.jpg": "three", "a~row3.jpg": "four"}
    first, last = found["a.jpg"], found["a~row3.jpg"]
    assert last["key"] == first["key"]
    fields = {name: last.get(name) for name in ("source", "archive", "position", "height_px", "width_px")}
    assert [*Inputs(images, DecodeLimits()).jpegs([MaskRow(**fields)])] == [FRAMES[0]]


def test_rows_with_their_own_keys_keep_them_below_another_root(tmp_path: Path) -> None:
    put(tmp_path, {"in/a.csv": "path,key\na.jpg,1\na.jpg,2\na.jpg,2\n"})
    found = find_images(str(tmp_path / "in/a.csv"), str(tmp_path))
    assert [(each.name, each.key) for each in found] == [("in/a.jpg", "1"), ("in/a~row2.jpg", "2")]
