import zipfile

import cv2
import numpy as np
import pytest

from gwm.common.errors import GwmError
from gwm.common.fingerprint import result_values
from gwm.config import DecodeLimits, SegmentConfig
from gwm.extras.evaluate.layouts import AnnotatedSequence
from gwm.extras.evaluate.predictions import find_predictions, read_predictions
from gwm.formats.dataset import Dataset
from gwm.formats.masks import MaskRow, mask_table
from gwm.formats.rle import encode_mask

LIMITS = DecodeLimits()


def sequence(name="dog", frames=3, is_video=True):
    names = tuple(f"{number:05d}" for number in range(frames))
    return AnnotatedSequence(
        name=name, is_video=is_video, frame_names=names, frame_urls=names, annotation_urls={}
    )


def mask(number):
    return np.arange(48).reshape(6, 8) % (number + 2) == 0


def png(number, foreground=255):
    return cv2.imencode(".png", mask(number).astype(np.uint8) * foreground)[1].tobytes()


def write_zip(path, members):
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, data in members.items():
            archive.writestr(name, data)
    return str(path)


def write_shards(root, *rows):
    config = SegmentConfig(images="in", model="model", output=str(root))
    dataset = Dataset.open(str(root), kind="masks", values=result_values(config))
    for number, row in enumerate(rows):
        dataset.write_shard(f"unit{number}", mask_table([row], source=row.source, segments=False))
    return str(root)


def frame(source, number, shown=None):
    rle = encode_mask(mask((number or 0) if shown is None else shown))
    return MaskRow(source=source, frame_index=number, height_px=6, width_px=8, mask_rle=rle)


def check(url, numbers, wanted=None):
    """Reads the masks of some frames: `mask(n)` of frame n."""
    predictions = find_predictions(url, LIMITS)
    places = [predictions.find(wanted or sequence(), number) for number in numbers]
    found = read_predictions(url, predictions.kind, places, LIMITS)
    for number, prediction in zip(numbers, found, strict=True):
        assert (prediction == mask(number)).all()


@pytest.mark.parametrize("foreground", [255, 1])
def test_a_folder_of_pngs(tmp_path, foreground):
    (tmp_path / "dog").mkdir()
    for number in range(3):
        (tmp_path / f"dog/{number:05d}.png").write_bytes(png(number, foreground))
    check(str(tmp_path), [2, 0])
    for wanted, position in ((sequence(frames=4), 3), (sequence("cat"), 0)):
        assert find_predictions(str(tmp_path), LIMITS).find(wanted, position) is None


def test_a_zip_of_pngs_below_any_folder_whose_names_never_become_paths(tmp_path):
    for prefix in ("", "results/480p/", "./"):
        members = {f"{prefix}dog/{number:05d}.png": png(number) for number in range(3)}
        members |= {"README.txt": b"x", f"{prefix}cat/00000.png": png(5)}
        check(write_zip(tmp_path / "p.zip", members), [0, 1, 2])
    names = ("../dog/00000.png", "/dog/00001.png", "..\\dog\\00002.png")
    url = write_zip(tmp_path / "p.zip", {name: png(number) for number, name in enumerate(names)})
    check(url, [0, 1, 2])
    assert [path.name for path in tmp_path.rglob("*")] == ["p.zip"]


def test_mask_shards_by_frame_and_of_single_images_by_name(tmp_path):
    rows = [frame("JPEGImages/480p/dog", 0), frame("JPEGImages/480p/dog", 1), frame("other/cat.mp4", 2)]
    url = write_shards(tmp_path / "videos", *rows)
    check(url, [0, 1])
    check(url, [2], sequence("cat"))
    url = write_shards(tmp_path / "images", frame("dog/00001.jpg", None, 1), frame("dog/00000.jpg", None))
    check(url, [0, 1], sequence("images", 2, is_video=False))
    check(url, [0, 1])
    url = write_shards(tmp_path / "flat", frame("00000.jpg", None))
    check(url, [0], sequence("images", 1, is_video=False))


def test_masks_that_cannot_be_used_are_named(tmp_path):
    url = write_shards(tmp_path / "two", frame("a/dog", 0), frame("b/dog.mp4", 0))
    with pytest.raises(GwmError, match=r"two masks of dog/00000: a/dog and b/dog.mp4"):
        check(url, [0])
    url = write_shards(tmp_path / "bad", MaskRow(source="dog", frame_index=0, error="not an image"))
    assert find_predictions(url, LIMITS).find(sequence(), 0) is None
    (tmp_path / "p/dog").mkdir(parents=True)
    with pytest.raises(GwmError, match="holds no masks"):
        check(str(tmp_path / "p"), [0])
    (tmp_path / "p/dog/00000.png").write_bytes(b"text")
    with pytest.raises(GwmError, match=r"00000.png is not an image"):
        check(str(tmp_path / "p"), [0])


def test_a_damaged_or_exploding_zip_is_one_sentence(tmp_path, monkeypatch):
    path = tmp_path / "p.zip"
    path.write_text("text")
    with pytest.raises(GwmError, match="is not a zip file"):
        check(str(path), [0])
    write_zip(path, {"dog/00000.png": png(0)})
    data = bytearray(path.read_bytes())
    data[60] ^= 0xFF
    path.write_bytes(data)
    with pytest.raises(GwmError, match="cannot be unpacked"):
        check(str(path), [0])
    monkeypatch.setattr("gwm.extras.evaluate.predictions.MAX_ZIPPED_MASK_BYTES", 1000)
    with pytest.raises(GwmError, match=r"00000.png unpacks to more than the 1,000 bytes"):
        check(write_zip(path, {"dog/00000.png": bytes(10**6)}), [0])
