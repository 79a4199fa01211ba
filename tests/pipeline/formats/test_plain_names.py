"""Two inputs never get one file, whichever jobs share an output."""

import shutil
from collections import Counter
from io import BytesIO
from pathlib import Path

import av
import pytest
from PIL import Image

from gwm.cli.main import main
from gwm.formats.manifest import name_hash
from gwm.formats.names import video_url
from gwm.formats.plain_names import PlainNames
from gwm.inputs.kinds import Source
from gwm.io import storage
from tests.helpers.paths import TESTS

RELEASED = TESTS / "released/557ec1a1/jobs"
SIZES = {
    "IMG.png": (40, 30),
    "clip.mp4": (64, 48),
    "~up1/IMG.png": (24, 36),
    "~up1/clip.mp4": (32, 32),
    "~up1/day2/IMG.png": (32, 32),
}
"""The size of each file, which tells its input, after `photos/day1` and then `photos` were segmented."""

pytestmark = pytest.mark.usefixtures("without_ray")


@pytest.fixture
def photos(tmp_path: Path) -> Path:
    return shutil.copytree(RELEASED / "photos", tmp_path / "photos")


def segment(images: Path, output: Path | str, *options: str) -> None:
    words = [
        f"model={TESTS}/released/fb2ae98/model",
        "report.num_samples=0",
        "cutouts=true",
        "write_files=true",
    ]
    assert main(["segment", str(images), str(output), *words, *options]) == 0


def sizes_in(folder: Path | str) -> dict[str, tuple[int, int]]:
    """The size of each image and video, by its path; cut-outs have the paths of their masks and overlays."""
    sizes = {}
    for url in storage.list_files(str(folder)):
        path = storage.relative(url, str(folder))
        if path.startswith("cutouts/"):
            continue
        if url.endswith((".png", ".jpg", ".webp")):
            sizes[path] = Image.open(BytesIO(storage.read_bytes(url))).size
        elif url.endswith((".mp4", ".mov", ".webm")):
            with av.open(BytesIO(storage.read_bytes(url))) as video:
                sizes[path.removesuffix(".mov")] = video.streams.video[0].width, video.streams.video[0].height
    return sizes


def released(name: str, photos: Path) -> Path:
    record = shutil.copytree(RELEASED / name, photos.with_name(name)) / "dataset.json"
    record.write_text(record.read_text().replace("/tmp/jobs", str(photos.parent)))
    return record.parent


@pytest.mark.slow
@pytest.mark.parametrize("place", ["disk", "s3"])
def test_namesakes_in_a_folder_and_in_the_one_above_get_their_own_files(
    place: str, photos: Path, request: pytest.FixtureRequest
) -> None:
    masks = f"{request.getfixturevalue('s3').url if place == 's3' else photos.parent}/masks"
    segment(photos / "day1", masks)
    segment(photos, masks)
    assert sizes_in(masks) == sizes_in(f"{masks}/cutouts") == SIZES
    assert main(["verify", masks]) == 0
    (photos / "IMG.jpg").unlink()
    (photos / "clip.mp4").unlink()
    segment(photos, masks, "prune=true")
    assert [*sizes_in(masks)] == ["IMG.png", "clip.mp4", "~up1/day2/IMG.png"]


@pytest.mark.parametrize(
    "format_name",
    [
        "png",
        "yolo",
        *(pytest.param(name, marks=pytest.mark.slow) for name in ("images", "cutouts", "web_cutouts")),
    ],
)
def test_an_export_has_a_file_for_each_namesake(format_name: str, photos: Path) -> None:
    masks, export = released("overwritten", photos), photos.with_name("export")
    assert main(["export", str(masks), str(export), f"format={format_name}", f"images={photos}/day1"]) == 0
    counts = Counter(sizes_in(export).values())
    per_video = 1 if "cutouts" in format_name else 3
    assert counts == {(40, 30): 1, (24, 36): 1, (64, 48): per_video, (32, 32): 1 + per_video}


@pytest.mark.parametrize("order", ["sibling first", "subfolder first"])
def test_a_sibling_folder_has_its_plain_name_unless_a_subfolder_had_it(order: str, photos: Path) -> None:
    masks = photos.with_name("masks")
    (photos / "day1/clip.mp4").unlink()
    segment(photos / "day1", masks)
    if order == "sibling first":
        segment(photos / "day2", masks)
    (photos / "day1/day2").mkdir()
    Image.new("RGB", (20, 50)).save(photos / "day1/day2/IMG.jpg")
    for folder in ("day2", "day1"):
        segment(photos / folder, masks)
    sibling, subfolder = ("day2", "~up0/day2") if order == "sibling first" else ("~up1/day2", "day2")
    expected = {"IMG.png": (40, 30), f"{sibling}/IMG.png": (32, 32), f"{subfolder}/IMG.png": (20, 50)}
    assert sizes_in(masks) == sizes_in(masks / "cutouts") == expected


@pytest.mark.parametrize("reserved", [{}, {name_hash("b"): 1}])
def test_no_two_names_get_one_path(reserved: dict[int, int]) -> None:
    table = PlainNames(reserved)
    paths = ("a.jpg", "b/a.jpg", "~up0/a.jpg", "~up1/a.jpg", "~up0/~up1/a.jpg")
    names = [f"{'../' * num_ups}{path}" for num_ups in range(3) for path in paths]
    assert len({table.path_of(name) for name in names}) == len(names)
    assert table.path_of("../b/a.jpg") == ("b/a.jpg" if reserved else "~up1/b/a.jpg")


@pytest.mark.parametrize("suffix", [".mp4", ".mov", ".webm"])
def test_a_folder_of_frames_and_a_video_beside_it_get_their_own_files(suffix: str, tmp_path: Path) -> None:
    (tmp_path / f"walk{suffix}").touch()
    sources = [
        Source(url=str(tmp_path / name), name=name, kind="video") for name in ("walk", f"walk{suffix}")
    ]
    assert len({video_url(source, "out", "full", suffix) for source in sources}) == 2
