import cv2
import numpy as np
import pytest

from gwm.formats.dataset import Dataset
from gwm.formats.names import delete_image_files, file_url, safe_key, write_png
from gwm.io import storage
from gwm.media.pictures import encode_mask_png

OF_EVERY_LANGUAGE = [
    "Screenshot 2024-01-01 at 3.15.22\N{NARROW NO-BREAK SPACE}PM.png",
    "\u0645\u06cc\N{ZERO WIDTH NON-JOINER}\u062e\u0648\u0627\u0647\u0645.jpg",
    "\N{MAN}\N{ZERO WIDTH JOINER}\N{GIRL}.jpg",
    "no\N{NO-BREAK SPACE}break, soft\N{SOFT HYPHEN}hyphen, wide\N{IDEOGRAPHIC SPACE}space.jpg",
    "~draft.jpg",
    "x" * 241 + ".jpg",
]


@pytest.mark.parametrize(
    "name", ["b.jpg", "a/b.jpg", "a/frame.0001.png", "100 %/x y.jpg", "\N{DOG FACE}.png", *OF_EVERY_LANGUAGE]
)
def test_a_plain_name_is_its_own_key(name):
    assert safe_key(name) == name


def test_no_two_inputs_share_a_file():
    photographs = [
        "a.jpg",
        "a.png",
        "a.png.jpg",
        "a.png.jpg.jpg",
        "a.jpeg",
        "a.jpeg.jpg",
        "a.JPG",
        "a.jpg.png",
        "a",
        "a.image.jpg",
    ]
    videos = ["b.mp4", "b.mov", "b.mov.mp4", "b.mov.mp4.mp4", "b.MP4", "b.mp4.mov", "c"]
    for names, suffix in ((photographs, ".png"), (videos, ".mp4")):
        assert len({file_url(name, "out", suffix) for name in names}) == len(names)


def test_masks_that_are_called_by_the_stem_share_no_file_either(tmp_path):
    """Whoever comes first has the stem, also when it is written again, and others their whole names."""
    sources = ["DSC_1.JPG", "DSC_1.HEIC", "DSC_1.jpg", "DSC_2.webp", "DSC_1.JPG.png", "DSC_1"]
    masks = [np.arange(12).reshape(3, 4) == number for number in range(len(sources))]
    for number in (0, 1, 2, 0, 3, 4, 5, 1):
        write_png(sources[number], encode_mask_png(masks[number]), str(tmp_path), "stem")
    files = [
        "DSC_1.png",
        "DSC_1.HEIC.png",
        "DSC_1.jpg.png",
        "DSC_2.png",
        "DSC_1.JPG.png.png",
        "DSC_1.image.png",
    ]
    assert {path.name for path in tmp_path.iterdir()} == {*files}
    for file, mask in zip(files, masks, strict=True):
        assert np.array_equal(cv2.imread(str(tmp_path / file), cv2.IMREAD_UNCHANGED), mask * 255)
    write_png("DSC_1.JPG", encode_mask_png(masks[4]), str(tmp_path), "stem")  # the photograph was replaced
    assert np.array_equal(cv2.imread(str(tmp_path / "DSC_1.png"), cv2.IMREAD_UNCHANGED), masks[4] * 255)
    delete_image_files(["DSC_1.HEIC"], Dataset(url=str(tmp_path), naming="stem"))
    assert {path.name for path in tmp_path.iterdir()} == {*files} - {"DSC_1.HEIC.png"}


HOSTILE_NAMES = [
    "../../etc/x.jpg",
    "etc/../x.jpg",
    "/etc/x.jpg",
    "a/./../b.jpg",
    "..\\..\\x.jpg",
    "a/.../b.jpg",
    "a//b.jpg",
    "a\nb.jpg",
    "a\x1b[2Jb.jpg",
    "a\u202eb.jpg",
    "x" * 1000 + ".jpg",
    "x" * 1001 + ".jpg",
    "\N{DOG FACE}" * 100 + ".jpg",
    ".gwm-b.jpg",
    "~/b.jpg",
    "~" + "0" * 32 + "/b.jpg",
    "a.jpg.png/b.jpg",
    "undecodable\udcff.jpg",
]


def test_a_name_never_leads_out_of_the_folder_nor_to_anothers_picture(tmp_path):
    names = [*HOSTILE_NAMES, "x.jpg", "etc/x.jpg", "a/b.jpg", "b.jpg"]
    keys = [safe_key(name) for name in names] + [safe_key("a.jpg.png", is_folder=True) + "/0"]
    for number, key in enumerate(keys):
        for suffix in (".png", ".jpg"):
            path = tmp_path / "output" / (key + suffix)
            assert path.resolve().is_relative_to(tmp_path / "output")
            storage.write_bytes(str(path), str(number).encode())
    for number, key in enumerate(keys):
        assert (tmp_path / "output" / (key + ".png")).read_text() == str(number)
    assert {path.name for path in tmp_path.iterdir()} == {"output"}
