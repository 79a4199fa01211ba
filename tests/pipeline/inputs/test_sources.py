import os
from collections.abc import Iterable
from pathlib import Path

import cv2
import numpy as np
import PIL.Image
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL.ExifTags import Base

from gwm.common.errors import GwmError
from gwm.extras.demo.scenes import render_scene, write_video
from gwm.inputs.kinds import Source
from gwm.inputs.sources import find_images, find_videos, frame_urls
from gwm.io import storage
from gwm.media.images import read_image
from tests.helpers.input_files import touch


def numbered(name: str) -> list[str]:
    return [name.format(number) for number in (7, 8, 9)]


def pictures(folder: Path, names: Iterable[str], *, height_px: int = 4, width_px: int = 6) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for name in names:
        cv2.imwrite(str(folder / name), np.zeros((height_px, width_px, 3), np.uint8))


def kinds(sources: Iterable[Source]) -> dict[str, str]:
    return {source.name: source.kind for source in sources}


def test_a_folder_of_videos_and_frame_folders(tmp_path: Path) -> None:
    touch(
        tmp_path, "a.mp4", "sub/b.AVI", "notes.txt", *numbered("seq/0000{}.jpg"), *numbered("other/f_{}.png")
    )
    touch(tmp_path, "photos/cat.jpg", "photos/1.jpg", *numbered("sub/{}.jpg"), *numbered("sub/deep/{}.jpg"))
    found = kinds(find_videos(str(tmp_path)))
    assert found == {
        "a.mp4": "video",
        "sub/b.AVI": "video",
        "seq": "frames",
        "other": "frames",
        "sub": "frames",
        "sub/deep": "frames",
    }


def test_names_do_not_depend_on_where_the_root_is(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    touch(tmp_path / "in", "x/a.mp4")
    monkeypatch.chdir(tmp_path)
    (source,) = find_videos("in")
    assert (source.name, source.url, source.size_bytes) == ("x/a.mp4", str(tmp_path / "in/x/a.mp4"), 1)
    assert list(find_videos(f"{tmp_path}/in/")) == [source]
    assert kinds(find_videos("in/x/a.mp4")) == {"a.mp4": "video"}


def test_frames_come_by_number(tmp_path: Path) -> None:
    touch(tmp_path, "s/f10.jpg", "s/f9.jpg", "s/f11.jpg", "s/readme.txt")
    (source,) = find_videos(str(tmp_path / "s"))
    assert [url.rsplit("/", 1)[-1] for url in frame_urls(source)] == ["f9.jpg", "f10.jpg", "f11.jpg"]


def test_globs_match_files_and_folders(tmp_path: Path) -> None:
    touch(
        tmp_path, "a1.mp4", "a2.mp4", "b.mp4", "x/c.mp4", *numbered("bear/{}.jpg"), *numbered("boat/{}.jpg")
    )
    assert kinds(find_videos(f"{tmp_path}/a*.mp4")) == {"a1.mp4": "video", "a2.mp4": "video"}
    assert kinds(find_videos(f"{tmp_path}/**/*.mp4")).keys() == {"a1.mp4", "a2.mp4", "b.mp4", "x/c.mp4"}
    assert kinds(find_videos(f"{tmp_path}/b*")) == {"b.mp4": "video", "bear": "frames", "boat": "frames"}


@pytest.mark.parametrize("form", ["txt", "csv", "parquet"])
def test_lists(tmp_path: Path, form: str) -> None:
    touch(tmp_path, "v/a.mp4", "v/seq/0.jpg")
    entries = ["v/a.mp4", str(tmp_path / "v" / "a.mp4"), "v/seq", "s3://bucket/c.mkv", "v/a.mp4"]
    path = tmp_path / f"list.{form}"
    if form == "txt":
        path.write_text("# comment\n\n" + "\n".join(entries) + "\n")
    elif form == "csv":
        path.write_text("id,url\n" + "".join(f"{number},{entry}\n" for number, entry in enumerate(entries)))
    else:
        pq.write_table(pa.table({"id": range(len(entries)), "video": entries}), path)
    found = list(find_videos(str(path)))
    assert [source.kind for source in found] == ["video", "video", "frames", "video"]
    assert [source.url for source in found][2:] == [str(tmp_path / "v/seq"), "s3://bucket/c.mkv"]
    assert [source.name for source in found if "://" in source.url] == ["bucket/c.mkv"]
    assert len({source.name for source in found}) == len(found)


WRITTEN_BY = {
    "PowerShell.txt": "photos/a.jpg\r\n".encode("utf-8-sig"),
    "copied as path.txt": b'"photos/a.jpg"\r\n',
    "with labels.txt": b"photos/a.jpg 3\n",
    "Excel, German.csv": b'\xef\xbb\xbfnr;filename;label\r\n1;"photos/a.jpg";cat\r\n',
    "Excel, declared.csv": b"sep=;\r\nphotos/a.jpg;cat\r\n",
    "Excel, with tabs.txt": b"Label\tImage Path\r\ncat\tphotos/a.jpg\r\n",
    "with a title.csv": b"My photographs,,\n\nid,File,label\n1,photos/a.jpg,cat\n",
    "copied from a chat.csv": b"```csv\nid,path\n1,photos/a.jpg\n```\n",
    "copied from a chat.txt": b"```\nphotos/a.jpg\n```\n",
    "no header.csv": b"photos/a.jpg;cat\n",
    "table.parquet": {"id": [1], "File_Name": ["photos/a.jpg"]},
}


@pytest.mark.parametrize("name", WRITTEN_BY)
def test_lists_as_other_programs_save_them(tmp_path: Path, name: str) -> None:
    content = WRITTEN_BY[name]
    if isinstance(content, dict):
        pq.write_table(pa.table(content), tmp_path / name)
    else:
        (tmp_path / name).write_bytes(content)
    assert kinds(find_images(str(tmp_path / name))) == {"photos/a.jpg": "image"}


@pytest.mark.parametrize(
    ("name", "content", "reason"),
    [
        ("a.txt", "a.jpg\nкошка.jpg\n".encode("cp1251"), "row 2 is not Unicode"),
        ("a.csv", b"PK\3\4\24\0\0\0", "line 1 is not Unicode"),
        ("a.parquet", {"image": [{"bytes": b"x", "path": "a.jpg"}]}, "its column image holds images"),
    ],
)
def test_lists_that_cannot_be_read_say_why(tmp_path: Path, name: str, content: object, reason: str) -> None:
    if isinstance(content, dict):
        pq.write_table(pa.table(content), tmp_path / name)
    else:
        (tmp_path / name).write_bytes(content)
    with pytest.raises(GwmError, match=reason):
        list(find_images(str(tmp_path / name)))


def test_what_can_be_decoded_is_an_input_whatever_its_name(tmp_path: Path, capfd) -> None:
    names = ["a.HEIC", "b.avif", "c.gif", "d.jp2", "e.jfif", "f.3gp", "g.MXF", "h.dng", "i.dng", "notes.txt"]
    touch(tmp_path, *names, "README")
    for name in ("picture", "at 3.15.22 PM"):
        (tmp_path / name).write_bytes(cv2.imencode(".png", np.zeros((4, 6), np.uint8))[1].tobytes())
    scene = np.zeros((2, 16, 16, 3), np.uint8)
    write_video(str(tmp_path / "film.mp4"), scene)
    (tmp_path / "film.mp4").rename(tmp_path / "film")
    expected = dict.fromkeys(names[:5], "image") | {"f.3gp": "video", "g.MXF": "video"}
    expected |= {"film": "video", "picture": "image", "at 3.15.22 PM": "image"}
    assert kinds(find_images(str(tmp_path))) == expected
    assert "left out 4 files that gwm does not read (2 .dng, 1 unnamed, 1 .txt)" in capfd.readouterr().err
    for name in ("picture", "film", "a.HEIC"):
        assert kinds(find_images(str(tmp_path / name))) == {name: expected[name]}
    with pytest.raises(
        GwmError, match=r"There is no image or video in .*: left out 1 file that .* \(1 .dng\)"
    ):
        list(find_images(str(tmp_path / "h.dng")))


def test_side_files_thumbnails_and_waste_are_no_inputs_unless_they_are_named(tmp_path: Path, capfd) -> None:
    touch(tmp_path, "IMG_1.jpg", "._IMG_1.jpg", ".DS_Store", "@eaDir/IMG_1.jpg/SYNOPHOTO_M.jpg")
    touch(tmp_path, ".Trash-1000/files/old.jpg", "__MACOSX/._IMG_1.jpg", "sub/.thumbnails/x.png")
    assert kinds(find_images(str(tmp_path))) == {"IMG_1.jpg": "image"}
    assert "left out 5 files hidden or in folders of thumbnails or trash" in capfd.readouterr().err
    assert kinds(find_images(str(tmp_path / "sub/.thumbnails"))) == {"x.png": "image"}
    assert kinds(find_images(f"{tmp_path}/**/.thumbnails/*")) == {"sub/.thumbnails/x.png": "image"}


def test_side_files_and_other_pictures_do_not_break_a_video(tmp_path: Path) -> None:
    pictures(tmp_path / "swan", numbered("{:04d}.jpg"))
    touch(tmp_path, *numbered("swan/._{:04d}.jpg"), "swan/animation.gif")
    (source, _) = found = list(find_images(str(tmp_path)))
    assert kinds(found) == {"swan": "frames", "swan/animation.gif": "image"}
    assert [url.rsplit("/", 1)[-1] for url in frame_urls(source)] == numbered("{:04d}.jpg")


def test_numbered_pictures_of_different_things_are_photographs(tmp_path: Path, capfd) -> None:
    for number in range(4):
        scene = render_scene(number, num_frames=1, height_px=64, width_px=96)
        cv2.imwrite(str(tmp_path / f"{7 * number:04d}.png"), scene.frames[0])
    assert set(kinds(find_images(str(tmp_path))).values()) == {"image"}
    film = tmp_path / "film"
    pictures(film, numbered("{}.png"))
    assert kinds(find_images(str(film))) == {"film": "frames"}
    assert f"the numbered images in {film} are treated as videos; frames=false" in capfd.readouterr().err


def product(seed: int, background: np.ndarray, turn: float = 0.0) -> np.ndarray:
    """Draws a patterned vase, turned by an angle in radians, before a background [200, 200]."""
    generator = np.random.default_rng(seed)
    pattern = generator.uniform(0, 110, (8, 16, 3)) + generator.uniform(0, 120, 3)
    radii = cv2.resize(generator.uniform(25, 70, (4, 1)), (1, 200), interpolation=cv2.INTER_CUBIC)
    rows, columns = np.indices((200, 200))
    across = (columns - 100) / radii
    around = (np.arcsin(across.clip(-1, 1)) + turn) / (2 * np.pi) * 16
    places = around.astype(np.float32), (rows / 25).astype(np.float32)
    surface = cv2.remap(pattern, *places, cv2.INTER_LINEAR, borderMode=cv2.BORDER_WRAP)
    is_vase = (abs(across) < 1) & (abs(rows - 100) < 80)
    return np.where(is_vase[..., None], surface, background[..., None]).astype(np.uint8)


@pytest.mark.parametrize(
    "background",
    [np.full((200, 200), 255), np.zeros((200, 200)), 250 - np.indices((200, 200))[0] / 4],
    ids=["white", "black", "studio"],
)
def test_products_on_a_plain_background_are_photographs_but_a_turntable_is_a_video(
    tmp_path: Path, background: np.ndarray
) -> None:
    (tmp_path / "shop").mkdir()
    (tmp_path / "turntable").mkdir()
    for number, seed in enumerate([0, 1, 2, 2, 3, 4], 1):  # one product has two views
        cv2.imwrite(str(tmp_path / f"shop/{number}.jpg"), product(seed, background, number / 4))
        cv2.imwrite(str(tmp_path / f"turntable/{number}.jpg"), product(0, background, number / 4))
    photographs = {f"shop/{number}.jpg": "image" for number in range(1, 7)}
    assert kinds(find_images(str(tmp_path))) == {**photographs, "turntable": "frames"}


@pytest.mark.parametrize("radius_px", [4, 30])
def test_a_ball_that_flies_fast_before_a_plain_background_is_a_video(tmp_path: Path, radius_px: int) -> None:
    for number in range(5):
        frame = np.full((100, 200, 3), 255, np.uint8)
        cv2.circle(frame, (35 + 32 * number, 50), radius_px, (0, 0, 200), cv2.FILLED)
        cv2.imwrite(str(tmp_path / f"{number}.png"), frame)
    assert [source.kind for source in find_images(str(tmp_path))] == ["frames"]


def test_a_name_in_another_encoding_is_found(tmp_path: Path) -> None:
    path = os.fsencode(tmp_path) + b"/caf\xe9.png"
    with open(path, "wb") as file:  # noqa: PTH123
        file.write(cv2.imencode(".png", np.zeros((4, 6), np.uint8))[1].tobytes())
    (source,) = find_images(str(tmp_path))
    assert source.name == "caf\\udce9.png"
    assert read_image(source.url).shape == (4, 6, 3)


@pytest.mark.parametrize(
    "name", ["{:05d}.png", "frame_{:04d}.png", "walk-2.{}.jpg", "{:05d}-capture.jpg", "cam2 ({}).png"]
)
def test_numbered_images_of_one_size_are_a_video(tmp_path: Path, name: str) -> None:
    pictures(tmp_path, ["cat.png", "dog.jpg"])
    pictures(tmp_path / "swan", [name.format(number) for number in range(0, 50, 5)])
    touch(tmp_path, "v.mp4", "notes.md")
    videos = {"v.mp4": "video", "swan": "frames"}
    assert kinds(find_videos(str(tmp_path))) == videos
    assert kinds(find_images(str(tmp_path))) == {"cat.png": "image", "dog.jpg": "image"} | videos
    assert kinds(find_videos(str(tmp_path), frames=False)) == {"v.mp4": "video"}
    found = kinds(find_images(str(tmp_path), frames=False))
    assert list(found.values()).count("image") == 12
    assert list(found) == sorted(found)


@pytest.mark.parametrize(
    "names",
    [
        ["0007.jpg", "0014.jpg"],
        ["000139.png", "000285.png", "000632.png", "000633.png", "581929.png"],
        ["1.png"],
        ["IMG_1000.png", "IMG_1001.png", "IMG_1002.png", "of another size"],
        ["IMG_1000.jpg", "IMG_1001.jpg", "IMG_1002.jpg", "by a camera"],
        ["run_0.png", "run_1.png", "run_2.png", "walk_0.png", "walk_1.png", "walk_2.png"],
        ["tile_0_0.png", "tile_0_1.png", "tile_1_0.png", "tile_1_1.png"],
        ["1.png", "2.png", "3.png", "cover.png"],
    ],
)
def test_photo_collections_are_not_taken_for_videos(tmp_path: Path, names: list[str]) -> None:
    if names[-1] == "of another size":
        names = names[:-1]
        pictures(tmp_path, ["IMG_1003.png", "IMG_1004.png"], width_px=9)
    if names[-1] == "by a camera":
        names, exif = names[:-1], PIL.Image.Exif()
        exif[Base.Make] = "Apple"
        PIL.Image.new("RGB", (6, 4)).save(tmp_path / "IMG_1003.jpg", exif=exif)
    pictures(tmp_path, names)
    found = list(find_images(str(tmp_path)))
    assert {source.kind for source in found} == {"image"}
    assert len(found) == len(list(tmp_path.iterdir()))
    with pytest.raises(GwmError, match="There is no video in "):
        list(find_videos(str(tmp_path)))
    told = kinds(find_images(str(tmp_path), frames=True))
    assert told == {tmp_path.name: "frames"} | ({"cover.png": "image"} if "cover.png" in names else {})


@pytest.mark.parametrize(
    ("frames", "others"),
    [
        (["9-capture.jpg", "10-capture.jpg", "11-capture.jpg"], ["snapshot.jpg", "snapshot-48x64.jpg"]),
        (["1-capture.jpg", "2-capture.jpg", "3-capture.jpg", "2-analyse.jpg"], ["alarm.jpg"]),
        (["01-20240131235959-08.jpg", "01-20240131235959-09.jpg", "01-20240201000000-00.jpg"], []),
        (["1700000000.25.png", "1700000000.5.png", "1700000001.0.png"], []),
        (["f_9_jpg.rf.f3a9.jpg", "f_10_jpg.rf.07bc.jpg", "f_11_jpg.rf.c1d2e.jpg"], []),
        (["cam1_9.png", "cam1_10.png", "cam2_9.png", "cam2_10.png"], []),
        (["1_I.png", "2_B.png", "3_P.png", "4_B.png"], []),
        (["1.jpg", "1.png", "2.jpg", "2.png"], ["3.gif"]),
        (["xaa.png", "xab.png", "xac.png"], []),
        (["9.jp2", "10.jp2"], ["cover.jpg"]),
    ],
    ids=lambda names: "".join(names[:1]),
)
def test_frames_true_is_obeyed_under_any_naming(tmp_path: Path, frames: list[str], others: list[str]) -> None:
    for name in frames + others:
        PIL.Image.new("RGB", (6, 4) if name in frames else (3, 2)).save(tmp_path / name)
    video, *photographs = find_images(str(tmp_path), frames=True)
    assert frame_urls(video) == [str(tmp_path / name) for name in frames]
    assert video.size_bytes == sum((tmp_path / name).stat().st_size for name in frames)
    assert kinds(photographs) == dict.fromkeys(others, "image")


def test_pictures_with_nothing_in_common_stay_photographs(tmp_path: Path, capfd) -> None:
    pictures(tmp_path, ["cat.png"])
    pictures(tmp_path, ["dog.png"], width_px=9)
    assert kinds(find_images(str(tmp_path), frames=True)) == {"cat.png": "image", "dog.png": "image"}
    assert "differ in names and sizes" in capfd.readouterr().err
    with pytest.raises(GwmError, match="There is no video") as refusal:
        list(find_videos(str(tmp_path), frames=True))
    assert "frames=true" not in str(refusal.value)


def test_frames_that_an_earlier_run_took_for_photographs_stay_so(tmp_path: Path) -> None:
    pictures(tmp_path, numbered("{}-capture.jpg"))
    found = find_images(str(tmp_path), frames=lambda _, urls: False if urls else None)
    assert kinds(found) == dict.fromkeys(numbered("{}-capture.jpg"), "image")


def test_real_folders(test_data: Path) -> None:
    davis = list(find_images(str(test_data / "DAVIS2016/JPEGImages/480p")))
    assert len(davis) == 12
    assert {source.kind for source in davis} == {"frames"}
    ecssd = list(find_images(str(test_data / "ECSSD/images")))
    assert len(ecssd) == 60
    assert {source.kind for source in ecssd} == {"image"}


def test_bucket_folders_and_prefixes(request: pytest.FixtureRequest) -> None:
    root = request.getfixturevalue("s3").url
    for name in (
        "v/2024-a.mp4",
        "v/2024-b.mp4",
        "v/2025-c.mp4",
        *numbered("v/seq/{}.jpg"),
        *numbered("v/seq2/{}.jpg"),
    ):
        storage.write_bytes(f"{root}/{name}", b"x")
    assert set(kinds(find_videos(f"{root}/v"))) == {"2024-a.mp4", "2024-b.mp4", "2025-c.mp4", "seq", "seq2"}
    assert set(kinds(find_videos(f"{root}/v/2024-"))) == {"2024-a.mp4", "2024-b.mp4"}
    (source,) = find_videos(f"{root}/v/seq/")
    assert (source.name, source.kind, source.url) == ("seq", "frames", f"{root}/v/seq")
    assert frame_urls(source) == numbered(f"{root}/v/seq/{{}}.jpg")
    storage.write_bytes(f"{root}/v/seq/8.jpg", b"")  # has no first bytes to look at
    assert list(find_videos(f"{root}/v/seq/"))
    with pytest.raises(GwmError, match="There is no video in s3://"):
        list(find_videos(f"{root}/nothing-here"))


@pytest.mark.parametrize("spec", ["", "/*.mp4", "/empty", "/notes.txt", "/file.pdf"])
def test_nothing_to_do_is_an_error(tmp_path: Path, spec: str) -> None:
    (tmp_path / "empty").mkdir()
    touch(tmp_path, "file.pdf")
    (tmp_path / "notes.txt").write_text("\n")
    with pytest.raises(GwmError, match="There is no video in "):
        list(find_videos(f"{tmp_path}{spec}"))
    with pytest.raises(GwmError, match=r"There is no file or folder .*/nowhere"):
        list(find_videos(str(tmp_path / "nowhere")))
