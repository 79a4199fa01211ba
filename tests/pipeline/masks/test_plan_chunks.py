from dataclasses import replace

import cv2
import numpy as np
import pytest

from gwm.inputs.kinds import Source
from gwm.masks.chunks import Chunk
from gwm.masks.plan_chunks import PlanChunks
from gwm.resume.units import Failure, Input


def write_images(folder, count, side=20):
    folder.mkdir(parents=True, exist_ok=True)
    for number in range(count):
        picture = np.random.default_rng(number).integers(0, 255, (side, side + 4, 3), np.uint8)
        cv2.imwrite(str(folder / f"img_{chr(97 + number)}.png"), picture)


def test_images_become_chunks_that_name_every_image_once(segment_stages, tmp_path):
    write_images(tmp_path / "videos" / "sub", 19)
    chunks = segment_stages.plan(segment_stages.config())
    names = [name for chunk in chunks for name in chunk.names]
    assert names == [f"sub/img_{chr(97 + number)}.png" for number in range(19)]
    assert [len(chunk.names) for chunk in chunks] == [8, 8, 3]
    assert len({chunk.unit for chunk in chunks}) == 3


def test_a_units_name_is_a_function_of_keys_sizes_and_configuration(segment_stages, tmp_path):
    write_images(tmp_path / "videos", 1)
    job = segment_stages.job(segment_stages.config())

    def unit(configuration, *sizes):
        images = [Source(url=f"/in/{n}.jpg", name=f"{n}.jpg", kind="image", size_bytes=n) for n in sizes]
        ((chunk,),) = PlanChunks(replace(job, values={"any": configuration}))(Input(sources=images))
        return chunk.unit

    assert unit("one", 1, 2) == unit("one", 1, 2)
    assert len({unit("one", 1, 2), unit("two", 1, 2), unit("one", 1, 7), unit("one", 1)}) == 4


@pytest.mark.parametrize("kind", ["video", "frames"])
def test_chunks_of_a_video_own_every_frame_once(segment_stages, make_video, make_frame_folder, kind):
    if kind == "video":
        make_video("v.mp4", num_frames=21)
    else:
        make_frame_folder("v", num_frames=21)
    chunks = segment_stages.plan(segment_stages.config(anchor_frames=4))
    assert [number for chunk in chunks for number in chunk.frame_index] == list(range(21))
    assert len(chunks) == 3
    assert [chunk.is_continued for chunk in chunks] == [True, True, False]
    assert {chunk.video for chunk in chunks} == {chunks[0].video}


def test_a_file_that_is_no_video_fails_as_one_unit(segment_stages, make_video, tmp_path):
    make_video("good.mp4", num_frames=8)
    (tmp_path / "videos" / "text.mp4").write_text("not a video")
    planned = segment_stages.plan(segment_stages.config())
    failed = [each for each in planned if isinstance(each, Failure)]
    assert [failure.unit.source for failure in failed] == ["text.mp4"]
    assert sum(isinstance(each, Chunk) for each in planned) == 1


def test_quarantined_units_are_counted_and_left_alone(segment_stages, tmp_path):
    (tmp_path / "videos").mkdir()
    (tmp_path / "videos" / "text.mp4").write_text("not a video")
    config = segment_stages.config()
    assert [outcome.status for outcome in segment_stages.run(config)] == ["quarantined"]
    (count,) = segment_stages.plan(config)
    assert (count.status, count.num_units) == ("quarantined", 1)


def test_the_missing_end_of_a_cut_video_is_a_failure_and_its_frames_are_chunks(segment_stages, make_video):
    path = make_video("cut.mp4", num_frames=60, container_options={"movflags": "faststart"})
    path.write_bytes(path.read_bytes()[: path.stat().st_size * 6 // 10])
    *chunks, end = segment_stages.plan(segment_stages.config())
    assert sum(len(chunk.frame_index) for chunk in chunks) > 10
    assert "cut.mp4 is cut off: it lists 60 frames" in end.reason
    assert [chunk.video_units for chunk in chunks] == [len(chunks) + 1] * len(chunks)
