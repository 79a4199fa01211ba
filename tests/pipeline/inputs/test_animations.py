"""An animation is a video, a file with one frame is a still image, and no frame is lost in silence."""

import io
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import PIL.Image
import pytest

from gwm.cli.main import main
from gwm.commands.segment import segment
from gwm.config import DecodeLimits
from gwm.inputs import animations, contents, file_kinds
from gwm.inputs.sources import find_images
from gwm.media.frames import all_frames
from gwm.media.video import probe
from gwm.resume.verify import verify
from tests.helpers.input_files import pack, put, rows
from tests.helpers.stages import StagesOfSegment
from tests.helpers.web_server import web_server

pytestmark = pytest.mark.usefixtures("without_ray")
FORMATS = {"gif": "GIF", "png": "PNG", "apng": "PNG", "webp": "WEBP", "avif": "AVIF"}


def animation(suffix: str, num_frames: int) -> bytes:
    """A white square moves by one pixel every 80 ms."""
    frames = np.full((num_frames, 32, 48, 3), 60, np.uint8)
    for number, frame in enumerate(frames):
        frame[8:24, number : number + 16] = 255
    first, *others = map(PIL.Image.fromarray, frames)
    first.save(file := io.BytesIO(), FORMATS[suffix], save_all=True, append_images=others, duration=80)
    return file.getvalue()


def frames_in(output: str) -> list[tuple[str, int | None]]:
    return [(row["source"], row["frame_index"]) for row in rows(output) if row["mask_rle"]]


@pytest.mark.parametrize("suffix", FORMATS)
def test_an_animation_has_its_frames_and_times(tmp_path: Path, suffix: str) -> None:
    moving, still = animation(suffix, 20), animation(suffix, 1)
    put(tmp_path, {f"in/a.{suffix}": moving, f"in/b.{suffix}": still, "in/c": moving, "in/d": still})
    put(tmp_path, {"list.txt": f"in/a.{suffix}\nin/b.{suffix}\nin/c\nin/d\n"})
    for spec in ("list.txt", "in"):
        found = [*find_images(str(tmp_path / spec))]
        assert [each.kind for each in sorted(found, key=lambda each: each.name)] == ["video", "image"] * 2
    (video,) = find_images(str(tmp_path / f"in/a.{suffix}"))
    index = probe(video)
    assert np.allclose(index.times_s, 0.08 * np.arange(20))
    for numbers in ([*range(20)], [18], [3, 19]):
        frames = all_frames(video, index).pick(numbers).read(32, 48, DecodeLimits())
        assert (frames[:, 1, 16] > 160).argmax(1).tolist() == numbers


@pytest.mark.parametrize("suffix", FORMATS)
def test_a_file_that_is_cut_anywhere_is_judged_without_an_error(suffix: str) -> None:
    moving, still = animation(suffix, 2), animation(suffix, 1)
    assert not any(animations.is_animation(io.BytesIO(still[:end])) for end in range(len(still) + 1))
    answers = [animations.is_animation(io.BytesIO(moving[:end])) for end in range(len(moving) + 1)]
    assert answers == sorted(answers)
    assert answers[-1]


def test_a_listing_opens_only_the_first_pngs_unless_one_is_animated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(animations, "TRIED_ON_DISK", 2)
    monkeypatch.setattr(file_kinds, "is_animation", opened := Mock(wraps=animations.is_animation))
    folder = put(tmp_path, {f"{name}.png": animation("png", 1 + (name == "e")) for name in "abcde"})
    assert ({each.kind for each in find_images(folder)}, opened.call_count) == ({"image"}, 2)
    put(tmp_path, {"b.png": animation("png", 2)})
    assert [each.name for each in find_images(folder) if each.kind == "video"] == ["b.png", "e.png"]


def test_each_frame_gets_a_mask_and_is_drawn_and_exported(tmp_path: Path, tiny_model: str) -> None:
    put(
        tmp_path / "in",
        {"a.gif": animation("gif", 3), "b.gif": animation("gif", 1), "c.webp": animation("webp", 2)},
    )
    pack(tmp_path / "in/d.tar", {"e.gif": animation("gif", 2), "f.webp": animation("webp", 2)})
    masks, exported = tmp_path / "masks", tmp_path / "exported"
    assert main(["segment", str(tmp_path / "in"), str(masks), f"model={tiny_model}", "fast_path=false"]) == 0
    counts = {"a.gif": 3, "b.gif": 0, "c.webp": 2, "d.tar/e.gif": 2, "d.tar/f.webp": 2}
    assert frames_in(str(masks)) == [
        (name, frame) for name in counts for frame in range(counts[name]) or [None]
    ]
    assert {"a.gif.mp4", "b.gif.png", "c.webp.mp4"} <= {path.name for path in masks.iterdir()}
    assert main(["export", str(masks), str(exported), "format=images"]) == 0
    assert len([*exported.rglob("0000?.jpg")]) == 9


def test_an_animation_that_no_listing_has_looked_into_fails(
    segment_stages: StagesOfSegment, tmp_path: Path
) -> None:
    config = segment_stages.config(images=str(tmp_path / "list.txt"), decode=DecodeLimits(trust_lists=True))
    with web_server(animation("gif", 1)) as server:
        server.files["/a.gif"] = animation("gif", 2)
        put(tmp_path, {"list.txt": f"{server.url}/a.gif\n{server.url}/b.gif\n"})
        segment(config)
    moving, still = rows(config.output)
    assert ("is an animation" in moving["error"], still["error"]) == (True, None)


def test_an_animation_replaces_the_mask_of_its_first_frame_and_then_keeps_all(
    segment_stages: StagesOfSegment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = put(tmp_path / "in", {"a.png": animation("png", 4), "b.png": animation("png", 1)})
    config = segment_stages.config(images=folder, chunk_images=2, write_files=True)
    with monkeypatch.context() as earlier:
        earlier.setattr(animations, "TRIED_ON_DISK", 0)
        earlier.setattr("gwm.media.images.is_animation", lambda _: False)
        earlier.setattr(
            "gwm.masks.load_chunk.each_sandboxed",
            lambda _, read, urls, *given, **__: [read((url, None), *given) for url in urls],
        )
        segment(config)
    assert Path(config.output, "a.png.png").exists()
    for num_tried in (2, 0):
        monkeypatch.setattr(animations, "TRIED_ON_DISK", num_tried)
        segment(config)
        assert frames_in(config.output) == [*(("a.png", frame) for frame in range(4)), ("b.png", None)]
    assert not Path(config.output, "a.png.png").exists()
    assert verify(config.output) == []


def test_an_archive_that_was_begun_with_animations_as_still_images_goes_on(
    segment_stages: StagesOfSegment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pack(tmp_path / "in/a.tar", {f"{number}.gif": animation("gif", 1 + (number == 0)) for number in range(6)})
    config = segment_stages.config(images=str(tmp_path / "in"), chunk_images=2)
    with monkeypatch.context() as earlier:
        earlier.setattr(contents, "is_animation", lambda _: False)
        earlier.setattr(
            "gwm.engine.planning.sandboxed", lambda _, function, *given, **named: function(*given, **named)
        )
        segment(config)
    begun = rows(config.output)
    next(Path(config.output, "shards").iterdir()).unlink()
    segment(config)
    assert rows(config.output) == begun
