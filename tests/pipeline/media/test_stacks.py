"""TIFFs in the commands: which of them are videos, what the user is told, and outputs of earlier versions."""

import tarfile
import zipfile
from dataclasses import replace

import numpy as np
import pytest
import tifffile
from PIL import Image

from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits, FrameSelection
from gwm.extras.serve.finder import pixels_of
from gwm.inputs.kinds import Source
from gwm.inputs.sources import find_images, unpacked
from gwm.io import storage
from gwm.masks.load_chunk import LoadChunk
from gwm.media.frames import FrameList, all_frames
from gwm.media.images import downscale_fetched
from gwm.media.value_range import value_range
from gwm.media.video import probe
from gwm_model import read_image
from tests.helpers.numbered_videos import number_in, picture

LIMITS = DecodeLimits()


@pytest.fixture
def videos(tmp_path):
    (tmp_path / "videos").mkdir()
    return tmp_path / "videos"


def read(source, positions=None, limits=LIMITS):
    frames = all_frames(source, probe(source))
    return frames.pick(positions or range(len(frames))).read(32, 64, limits).transpose(0, 2, 3, 1)


def numbers(*args, **options):
    return [*map(number_in, read(*args, **options))]


def write_hyperstack(path, num_frames, **options):
    channels = np.array([picture(number).transpose(2, 0, 1) for number in range(num_frames)])
    tifffile.imwrite(path, channels, photometric="minisblack", metadata={"axes": "TCYX"}, **options)


def test_stacks_are_videos_and_pyramids_and_channels_are_images_also_in_archives(videos):
    first, *others = (Image.fromarray(picture(number)) for number in range(5))
    first.save(videos / "stack.tif", save_all=True, append_images=others, compression="jpeg")
    first.save(videos / "pyramid.tif", save_all=True, append_images=[first.reduce(2)] * 2)
    write_hyperstack(videos / "stack.ome.tif", 5, compression="lzw", bigtiff=True)
    write_hyperstack(videos / "composite.tif", 1, imagej=True)
    files = [*videos.iterdir()]
    with (
        zipfile.ZipFile(videos / "a.zip", "w", zipfile.ZIP_DEFLATED) as zipped,
        tarfile.open(videos / "b.tar.gz", "w:gz") as tar,
    ):
        for file in files:
            zipped.write(file, file.name)
            tar.add(file, file.name.replace(".ome", "-ome"))
    found = [*unpacked(find_images(str(videos), archives=True), LIMITS, 99)]
    assert [source.kind for source in found] == [
        "video" if "stack" in source.name else "image" for source in found
    ]
    assert [numbers(source, [1, 4]) for source in found if source.kind == "video"] == [[1, 4]] * 6


@pytest.mark.slow
def test_a_stack_is_read_from_a_bucket(videos, s3):
    write_hyperstack(videos / "stack.ome.tif", 5, compression="zlib")
    write_hyperstack(videos / "still.tif", 1, imagej=True)
    for file in videos.iterdir():
        storage.write_bytes(f"{s3.url}/{file.name}", file.read_bytes())
    stack, still = find_images(s3.url)
    assert (numbers(stack, [1, 4]), still.kind) == ([1, 4], "image")


def test_a_stack_that_was_fetched_as_a_photograph_does_not_lose_its_pages_silently(videos):
    write_hyperstack(videos / "stack.tif", 2, imagej=True)
    with pytest.raises(UnitError, match="is a TIFF stack"):
        downscale_fetched(("https://example.org/stack.tif", (videos / "stack.tif").read_bytes()), [])


def test_a_stack_of_16_bits_that_imagej_describes_once(videos):
    pages = [(3000 + picture(number)[..., 0].astype("<u2")) for number in range(1, 4)]
    Image.fromarray(pages[0]).save(videos / "a.tif", description="ImageJ=1.54f\nimages=4\n")
    with (videos / "a.tif").open("ab") as file:
        file.writelines(page.tobytes() for page in pages[1:])
    (source,) = find_images(str(videos))
    assert numbers(source, limits=replace(LIMITS, value_range=value_range([source], LIMITS))) == [1, 2, 3]
    assert probe(source).declared_frames == 4, "it is cut off"


@pytest.mark.parametrize("name", ["stack.tif", "{}.tif"])
def test_an_object_in_one_of_many_images_is_within_their_range(videos, name):
    pages = np.random.default_rng(0).normal(300, 6, (30, 32, 64)).astype(np.uint16)
    pages[1, 5:15, 5:15] = 2000
    for number, page in enumerate(pages):
        tifffile.imwrite(videos / name.format(number), page, append=True)
    assert value_range(find_images(str(videos), frames=True), LIMITS)[1] == 2000


@pytest.mark.parametrize(
    "odd",
    [
        np.full((32, 64), np.nan, "f4"),
        np.full((32, 64), -9999, "f4"),
        np.zeros((32, 64), "f4"),
        np.resize(np.linspace(0, 1e6, 99, dtype="f4"), (32, 64)),
        np.resize(np.arange(99, dtype="u2"), (32, 64)),
    ],
    ids=["nan", "fill", "zeros", "other range", "other type"],
)
def test_one_file_does_not_spoil_the_range_of_the_others(videos, odd):
    usual = np.resize(np.arange(280, 301, dtype="f4"), (32, 64))
    tifffile.imwrite(videos / "north.tif", usual)
    usual[:20] = np.finfo("f4").min
    tifffile.imwrite(videos / "south.tif", usual)
    tifffile.imwrite(videos / "odd.tif", odd)
    assert value_range(find_images(str(videos)), LIMITS) == (280, 300)


def test_many_narrow_pages_are_listed_as_one_image(videos):
    bands = np.dstack([picture(3)[..., 0]] * 2).repeat(5, 0)
    tifffile.imwrite(videos / "shaped.tif", bands)
    tifffile.imwrite(videos / "plain.tif", bands, metadata=None)
    assert [source.kind for source in find_images(str(videos))] == ["image"] * 2


def test_given_axes_hold_for_archives_frames_and_python(videos):
    pages = np.array([picture(number)[..., 0] for number in (1, 2)])
    tifffile.imwrite(videos / "a.ome.tif", pages)
    with zipfile.ZipFile(videos / "a.zip", "w") as zipped:
        zipped.write(videos / "a.ome.tif", "a.tif")
    limits = replace(LIMITS, tiff_axes="TYX")
    (source,) = unpacked(find_images(str(videos / "a.zip"), archives=True), limits, 9)
    assert source.kind == "video"
    frames = FrameList(kind="video", urls=(source.url,), numbers=(0, 1)).read(32, 64, limits)
    assert np.array_equal(frames[:, 0], pages)
    assert np.array_equal(pixels_of(videos / "a.ome.tif", limits)[..., 1], pages[0])


def test_an_output_keeps_its_axes(videos, segment_stages):
    write_hyperstack(videos / "a.tif", 2, imagej=True)
    config = segment_stages.config(decode=FrameSelection(tiff_axes="TZYX"))
    segment_stages.job(config)
    assert segment_stages.job(segment_stages.config()).config.decode.tiff_axes == "TZYX"
    with pytest.raises(GwmError, match=r"made with decode\.tiff_axes=TZYX, not TCYX"):
        segment_stages.job(segment_stages.config(decode=FrameSelection(tiff_axes="TCYX")))
    with pytest.raises(ValueError, match="such as TYX or YXC, not time"):
        DecodeLimits(tiff_axes="time")


def test_commands_and_python_see_the_same_and_say_how(videos, segment_stages):
    volume = np.array(
        [[picture(number).transpose(2, 0, 1) // 2, picture(number).transpose(2, 0, 1)] for number in (1, 2)]
    )
    tifffile.imwrite(videos / "cells.tif", volume, imagej=True, metadata={"axes": "TZCYX"})
    bands = np.dstack([picture(3), picture(4)])
    tifffile.imwrite(videos / "field.tif", bands, photometric="minisblack", planarconfig="contig")
    source = Source(url=str(videos / "cells.tif"), name="cells.tif", kind="video")
    assert np.array_equal(read(source), [picture(1), picture(2)])
    assert np.array_equal(pixels_of(videos / "cells.tif"), picture(1))
    assert np.array_equal(pixels_of(videos / "field.tif"), picture(3))
    chunks = segment_stages.pass_on(segment_stages.config(), LoadChunk)
    notes = " ".join(note for chunk in chunks for note in chunk.work_unit.notes)
    for words in ("slices (axis Z)", "three channels", "further bands"):
        assert notes.count(words) == 1


def test_given_axes_decide_which_files_are_videos(videos):
    pages = np.array([picture(number)[..., 0] for number in (1, 2)])
    tifffile.imwrite(videos / "a.tif", pages)
    (videos / "list.txt").write_text("a.tif")
    for spec in (videos, videos / "a.tif", videos / "list.txt"):
        (source,) = find_images(str(spec), limits=replace(LIMITS, tiff_axes="CYX"))
        assert source.kind == "image"
    assert np.array_equal(read_image(videos / "a.tif", tiff_axes="CYX"), pages[[0, 1, 0]])
