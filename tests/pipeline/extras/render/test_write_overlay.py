"""Films of videos with their masks, from the stages alone."""

from fractions import Fraction
from pathlib import Path

import av
import numpy as np
import pytest

from gwm.extras.render.write_overlay import FRAMES_AT_ONCE, WriteOverlay, draw_mask
from gwm.formats.dataset import Dataset
from gwm.formats.masks import MaskRow
from gwm.formats.names import file_url
from gwm.formats.rle import encode_mask
from gwm.inputs.sources import find_images
from gwm.io import storage
from gwm.media.pictures import OBJECT_COLOUR, voc_palette

TIMES_MS = [0, 40, 80, 300, 320, 1000, 1040, 1050, 1100, 1500, 1540, 1600]


@pytest.fixture
def draw(segment_stages):
    """Gives what comes of each input's film, by its source."""

    def write(config):
        stage = WriteOverlay(segment_stages.job(config))
        return {source.name: list(stage(source)) for source in find_images(config.images)}

    return write


def outcome(overlays):
    *drawing, last = overlays
    assert all(each.status == "drawing" and 0 < each.num_frames <= FRAMES_AT_ONCE for each in drawing)
    return last.status, sum(each.num_frames for each in overlays)


def decoded(url):
    """Times and frames [T, H, W, 3] of a film."""
    with av.open(url) as container:
        frames = list(container.decode(video=0))
    return [frame.time for frame in frames], np.stack([frame.to_ndarray(format="rgb24") for frame in frames])


@pytest.mark.smoke
def test_a_film_has_the_videos_frames_at_their_times_each_with_its_mask(segment_stages, draw, make_video):
    path = make_video("a b/clip.mov", num_frames=len(TIMES_MS), times_ms=TIMES_MS, height_px=96, width_px=128)
    config = segment_stages.config()
    segment_stages.run(config)
    assert outcome(draw(config)["a b/clip.mov"]) == ("written", len(TIMES_MS))
    times_s, frames = decoded(f"{config.output}/a b/clip.mov.mp4")
    assert np.allclose(times_s, np.array(TIMES_MS) / 1000, atol=1e-4)
    masks = segment_stages.masks(config)
    _, originals = decoded(str(path))
    for number, (frame, original) in enumerate(zip(frames, originals, strict=True)):
        others = [draw_mask(original, masks["a b/clip.mov", other]) for other in range(len(TIMES_MS))]
        difference = [np.abs(frame.astype(int) - other).mean() for other in others]
        assert difference[number] == min(difference) < 6


def test_a_film_is_made_once_and_of_equal_bytes(segment_stages, draw, make_video):
    make_video("clip.mp4", num_frames=40)
    config = segment_stages.config()
    segment_stages.run(config)
    assert outcome(draw(config)["clip.mp4"]) == ("written", 40)
    url = Path(config.output, "clip.mp4")
    first = url.read_bytes()
    assert outcome(draw(config)["clip.mp4"]) == ("skipped", 0)
    url.unlink()
    draw(config)
    assert url.read_bytes() == first


@pytest.mark.parametrize(("rotation_deg", "size", "aspect"), [(0, (48, 64), "4/3"), (90, (64, 48), "3/4")])
def test_a_film_stands_upright_and_keeps_its_shape_and_its_sound(
    segment_stages, draw, make_video, rotation_deg, size, aspect
):
    oblong = {"aspect": "4:3"}
    make_video("clip.mp4", num_frames=3, rotation_deg=rotation_deg, options=oblong, audio=True)
    config = segment_stages.config()
    segment_stages.run(config)
    assert outcome(draw(config)["clip.mp4"]) == ("written", 3)
    assert decoded(f"{config.output}/clip.mp4")[1].shape[1:3] == size
    with av.open(f"{config.output}/clip.mp4") as film:
        assert film.streams.video[0].sample_aspect_ratio == Fraction(aspect)
        assert [stream.codec_context.name for stream in film.streams.audio] == ["aac"]
    assert {path.name for path in Path(config.output).iterdir()} == {
        ".gwm_files",
        "clip.mp4",
        "dataset.json",
        "shards",
    }


def test_a_folder_of_frames_is_a_film_too_without_the_frames_that_cannot_be_read(
    segment_stages, draw, make_frame_folder
):
    folder = make_frame_folder("walk", num_frames=12, height_px=47, width_px=63)
    (folder / "00004.png").write_bytes(b"broken")
    config = segment_stages.config()
    segment_stages.run(config)
    assert outcome(draw(config)["walk"]) == ("written", 11)
    times_s, frames = decoded(f"{config.output}/walk.mp4")
    assert np.allclose(times_s, [number / 24 for number in range(12) if number != 4], atol=1e-4)
    assert frames.shape[1] % 2 == frames.shape[2] % 2 == 0


def test_what_has_no_masks_gets_no_film_and_leaves_nothing_behind(segment_stages, draw, make_video, tmp_path):
    make_video("clip.mp4", num_frames=4)
    (tmp_path / "videos" / "text.mp4").write_text("no video")
    config = segment_stages.config()
    overlays = draw(config)  # nothing is segmented yet
    (failed,) = overlays["clip.mp4"]
    assert (failed.status, failed.reason) == ("failed", "none of its frames has a mask")
    segment_stages.run(config)
    assert overlays["text.mp4"][-1].status == "failed"
    assert draw(config)["text.mp4"][-1].reason == "it is in quarantine"
    assert [path.name for path in Path(config.output).glob("*.mp4")] == ["clip.mp4"]


def test_a_film_shows_the_masks_that_there_are_and_is_made_anew_when_more_come(
    segment_stages, draw, make_video
):
    make_video("clip.mp4", num_frames=24)
    make_video("other.mp4", num_frames=4)
    config = segment_stages.config()
    outcomes = segment_stages.run(config)
    lost = next(outcome.entry.unit for outcome in outcomes if outcome.source == "clip.mp4")
    storage.delete(Dataset(url=config.output).shard_url(lost))
    assert outcome(draw(config)["clip.mp4"]) == ("written", 16)
    assert len(decoded(f"{config.output}/clip.mp4")[0]) == 16

    segment_stages.plan(config)  # the lost chunk is to be done again
    assert not Path(config.output, "clip.mp4").exists()
    assert Path(config.output, "other.mp4").exists()
    segment_stages.run(config)
    assert outcome(draw(config)["clip.mp4"]) == ("written", 24)


def test_a_video_and_a_folder_of_one_name_have_a_film_each(
    segment_stages, draw, make_video, make_frame_folder
):
    make_video("walk.mp4", num_frames=4)
    make_frame_folder("walk", num_frames=3)
    config = segment_stages.config()
    segment_stages.run(config)
    draw(config)
    lengths = {path.name: len(decoded(str(path))[0]) for path in Path(config.output).glob("*.mp4")}
    assert lengths == {"walk.mp4": 4, "walk.video.mp4": 3}


def test_whether_films_are_made_is_no_part_of_the_masks(segment_stages, make_video):
    make_video("clip.mp4", num_frames=4)
    both = {
        segment_stages.job(segment_stages.config(write_files=value)).fingerprint for value in (True, False)
    }
    assert len(both) == 1


def test_files_are_called_like_their_inputs():
    found = [file_url(name, "out", ".mp4") for name in ("my.mp4", "day 1/GOPRO.MP4", "a/b.mov", "walk")]
    assert found == ["out/my.mp4", "out/day 1/GOPRO.MP4", "out/a/b.mov.mp4", "out/walk.mp4"]
    found = [file_url(name, "out", ".png") for name in ("a.jpg", "a.png", "../more/a.jpg")]
    assert found == ["out/a.png", "out/a.png.png", "out/more/a.png"]
    hostile = ("/etc/my.mp4", "x" * 300 + ".mp4", "a//b.mp4", "shards/my.mp4", "model/my.mp4")
    urls = {file_url(name, "out", ".mp4") for name in hostile}
    assert len(urls) == len(hostile)
    assert all(url.startswith("out/~") and url.endswith(".mp4") for url in urls)


def test_separate_objects_are_drawn_in_colours_of_their_own():
    image = np.full((60, 80, 3), 100, np.uint8)
    boxes = np.zeros((2, 60, 80), np.bool_)
    boxes[0, 10:50, 10:30], boxes[1, 10:50, 50:70] = True, True
    one = MaskRow(source="s", height_px=60, width_px=80, mask_rle=encode_mask(boxes.any(0)))
    several = MaskRow(
        source="s",
        height_px=60,
        width_px=80,
        mask_rle=one.mask_rle,
        object_ids=[1, 2],
        objects_rle=[encode_mask(box) for box in boxes],
    )
    plain, coloured = draw_mask(image, one).astype(int), draw_mask(image, several).astype(int)
    assert (plain[30, 20] == plain[30, 60]).all()
    assert np.argmax(plain[30, 20]) == np.argmax(OBJECT_COLOUR)
    for number, column in ((1, 20), (2, 60)):
        assert np.argmax(coloured[30, column]) == np.argmax(voc_palette()[number])
    assert (plain[5, 5] == coloured[5, 5]).all()
    assert plain[5, 5, 0] < 100
