from contextlib import suppress
from threading import Barrier, BrokenBarrierError

import cv2
import numpy as np
import pytest

from gwm.extras.demo.scenes import render_scene
from gwm.inputs import files
from gwm.io import storage
from gwm.masks.load_chunk import LoadChunk
from gwm.media.images import read_image
from gwm_model.config import RefineConfig
from tests.helpers.fault_proxy import Faults, fault_proxy


def write_jpeg_with_orientation(path, image, orientation):
    """A JPEG whose EXIF says how to turn it: a minimal APP1 segment after the start mark."""
    data = cv2.imencode(".jpg", image, [cv2.IMWRITE_JPEG_QUALITY, 95])[1].tobytes()
    tiff = b"MM\x00*\x00\x00\x00\x08\x00\x01\x01\x12\x00\x03\x00\x00\x00\x01" + bytes([0, orientation, 0, 0])
    exif = b"Exif\x00\x00" + tiff + b"\x00\x00\x00\x00"
    segment = b"\xff\xe1" + (len(exif) + 2).to_bytes(2, "big") + exif
    path.write_bytes(data[:2] + segment + data[2:])


def loaded_chunks(stages, config):
    return [chunk.loaded for chunk in stages.pass_on(config, LoadChunk)]


@pytest.mark.parametrize(
    ("method", "shapes"),
    [("auto", [(32, 48), (48, 32), (16, 80)]), ("guided_filter", [(64, 96), (33, 21), (214, 854)])],
)
def test_photographs_are_loaded_at_the_size_that_their_masks_need(method, shapes, segment_stages, tmp_path):
    """With the mask refiner that is the network's input, so a chunk's memory is the same for images of any size."""
    folder = tmp_path / "videos"
    folder.mkdir()
    for name, shape in (("a", (64, 96)), ("b", (33, 21)), ("c", (500, 2000))):
        cv2.imwrite(str(folder / f"{name}.png"), np.full((*shape, 3), (10, 20, 30), np.uint8))
    (loaded,) = loaded_chunks(segment_stages, segment_stages.config(refine=RefineConfig(method=method)))
    assert loaded.sizes_px == [(64, 96), (33, 21), (500, 2000)]
    assert loaded.errors == ["", "", ""]
    assert [each.shape[:2] for each in loaded.pictures] == shapes
    assert all((each == [30, 20, 10]).all() for each in loaded.pictures)  # RGB


def test_frames_keep_their_shape_and_shrink_by_an_area_average(segment_stages, tmp_path):
    """An upright folder of frames, twice as large as they are kept."""
    pictures = np.random.default_rng(0).integers(0, 255, (1, 1708, 64, 3), np.uint8).repeat(3, 0)
    (tmp_path / "videos" / "v").mkdir(parents=True)
    for number, picture in enumerate(pictures):
        cv2.imwrite(str(tmp_path / "videos" / "v" / f"{number:05d}.png"), picture)
    (loaded,) = loaded_chunks(segment_stages, segment_stages.config())
    blocks = pictures[..., ::-1].reshape(3, 854, 2, 32, 2, 3).mean((2, 4))
    assert np.abs(np.stack(loaded.pictures) - blocks).max() <= 0.75


def test_a_bad_image_is_one_error_and_the_others_are_loaded(segment_stages, tmp_path):
    folder = tmp_path / "videos"
    folder.mkdir()
    for name in "abd":
        cv2.imwrite(str(folder / f"{name}.png"), np.zeros((10, 10, 3), np.uint8))
    (folder / "c.png").write_bytes(b"not an image")
    (folder / "e.png").write_bytes(b"")
    cut = cv2.imencode(".png", np.random.default_rng(0).integers(0, 255, (40, 40, 3), np.uint8))[1]
    (folder / "f.png").write_bytes(cut.tobytes()[:20])
    (loaded,) = loaded_chunks(segment_stages, segment_stages.config())
    assert [bool(error) for error in loaded.errors] == [False, False, True, False, True, True]
    assert "c.png is not an image" in loaded.errors[2]
    assert len(loaded.pictures) == 3


def test_an_image_that_vanished_is_an_error_of_its_own(segment_stages, tmp_path):
    folder = tmp_path / "videos"
    folder.mkdir()
    for name in "ab":
        cv2.imwrite(str(folder / f"{name}.png"), np.zeros((10, 10, 3), np.uint8))
    config = segment_stages.config()
    planned = segment_stages.plan(config)
    (folder / "a.png").unlink()
    (chunk,) = segment_stages.pass_on(config, LoadChunk, planned=planned)
    assert "there is no" in chunk.loaded.errors[0]
    assert chunk.loaded.errors[1] == ""


@pytest.mark.parametrize("orientation", [1, 3, 6, 8])
def test_convention_masks_have_the_displayed_size_after_exif_rotation(tmp_path, orientation):
    picture = np.zeros((40, 60, 3), np.uint8)
    picture[:20, :30] = 255
    write_jpeg_with_orientation(tmp_path / "a.jpg", picture, orientation)
    turns = {1: 0, 3: 2, 6: -1, 8: 1}[orientation]
    shown = np.rot90(picture, turns)
    image = read_image(str(tmp_path / "a.jpg"))
    assert image.shape == shown.shape
    assert np.abs(image.astype(int) - shown).mean() < 5


def test_a_videos_chunks_hold_its_frames_and_the_same_anchors(segment_stages, make_video):
    make_video("v.mp4", num_frames=20, height_px=32, width_px=48)
    chunks = loaded_chunks(segment_stages, segment_stages.config(anchor_frames=5))
    frames = np.concatenate([loaded.pictures for loaded in chunks])
    assert frames.shape == (20, 32, 48, 3)
    for loaded in chunks:
        assert (loaded.anchors == frames[[2, 6, 10, 14, 18]]).all()
        assert set(loaded.sizes_px) == {(32, 48)}


def test_chunks_carry_the_anchors_of_their_own_shots(segment_stages, tmp_path):
    """Of an edited video: the second chunk begins with the end of the first shot."""
    frames = np.concatenate([render_scene(seed, num_frames=10).frames for seed in (1, 2)])
    (tmp_path / "videos" / "v").mkdir(parents=True)
    for number, frame in enumerate(frames):
        cv2.imwrite(str(tmp_path / "videos" / "v" / f"{number:05d}.png"), frame)
    chunks = first, second, third = loaded_chunks(segment_stages, segment_stages.config(anchor_frames=10))
    assert [loaded.shots for loaded in chunks] == [[0] * 8, [0] * 2 + [1] * 6, [1] * 4]
    assert [loaded.anchor_shots for loaded in chunks] == [[0] * 5, [0] * 5 + [1] * 5, [1] * 5]
    assert np.array_equal(second.anchors, np.concatenate([first.anchors, third.anchors]))


def test_a_broken_frame_of_a_folder_is_one_error_and_no_anchor(segment_stages, make_frame_folder):
    folder = make_frame_folder("v", num_frames=27)
    (folder / "00005.png").write_bytes(b"broken")
    chunks = loaded_chunks(segment_stages, segment_stages.config(anchor_frames=27))
    errors = [error for loaded in chunks for error in loaded.errors]
    assert [bool(error) for error in errors] == [number == 5 for number in range(27)]
    assert all(len(loaded.anchors) == 26 for loaded in chunks)


def test_photographs_on_s3_are_requested_together_and_load_as_those_of_a_folder(
    segment_stages, s3, s3_server, use_server, tmp_path, monkeypatch
):
    """Beside small ones, one that is too large to be read ahead, an empty one, and Spark's empty marker."""
    noise = np.random.default_rng(0).integers(0, 255, (80, 80, 3), np.uint8)
    contents = {f"{name}.png": cv2.imencode(".png", noise[: 10 + n, :10])[1] for n, name in enumerate("abcd")}
    contents |= {"large.png": cv2.imencode(".png", noise)[1], "empty.png": b"", "_SUCCESS": b""}
    monkeypatch.setattr(files, "SMALL_BYTES", 10_000)
    for name, content in contents.items():
        for folder in (f"{tmp_path}/videos", f"{s3.url}/photographs"):
            storage.write_bytes(f"{folder}/{name}", bytes(content))
    (expected,) = loaded_chunks(segment_stages, segment_stages.config())
    together, loader = Barrier(4), None

    def as_aws(method, target):
        name = target.rpartition("/")[2]
        if loader and name in ("a.png", "b.png", "c.png", "d.png"):
            with suppress(BrokenBarrierError):
                together.wait(timeout=120)
        return (416, "InvalidRange") if method == "GET" and name in ("empty.png", "_SUCCESS") else None

    with fault_proxy(s3_server, Faults(refuse=as_aws)) as proxy:
        use_server(AWS_ENDPOINT_URL=proxy.endpoint)
        config = segment_stages.config(images=f"{s3.url}/photographs", output=f"{tmp_path}/of-s3")
        (planned,) = segment_stages.plan(config)
        loader = LoadChunk(segment_stages.job(config))
        loaded = next(loader(planned)).loaded
    use_server(AWS_ENDPOINT_URL=s3_server)
    assert not together.broken
    np.testing.assert_equal(loaded.pictures, expected.pictures)
    assert loaded.sizes_px == [(10, 10), (11, 10), (12, 10), (13, 10), (0, 0), (80, 80)]
    assert loaded.errors[4] == expected.errors[4].replace(f"{tmp_path}/videos", f"{s3.url}/photographs")
