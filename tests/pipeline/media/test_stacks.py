"""TIFFs in the commands: which of them are videos, what the user is told, and outputs of earlier versions."""

import shutil
import tarfile
import zipfile
from dataclasses import replace

import numpy as np
import pytest
import tifffile
from PIL import Image

from gwm.common.console import say_once
from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits, ExportConfig, FrameSelection
from gwm.extras.export.export import export
from gwm.extras.serve.finder import pixels_of
from gwm.inputs.kinds import Source
from gwm.inputs.sources import find_images, unpacked
from gwm.io import storage
from gwm.masks.load_chunk import LoadChunk
from gwm.masks.plan_chunks import PlanChunks
from gwm.media.frames import FrameList, all_frames
from gwm.media.images import downscale_fetched
from gwm.media.value_range import value_range
from gwm.media.video import probe
from gwm.resume.to_do import JobInputs
from gwm.resume.units import Input
from gwm_model import read_image
from tests.helpers.numbered_videos import number_in, picture
from tests.helpers.paths import TESTS
from tests.helpers.stages import pass_stages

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
    ("odd", "is_named"),
    [
        (np.full((32, 64), np.nan, "f4"), False),
        (np.full((32, 64), -9999, "f4"), False),
        (np.zeros((32, 64), "f4"), False),
        (np.resize(np.linspace(0, 1e6, 99, dtype="f4"), (32, 64)), True),
        (np.resize(np.arange(99, dtype="u2"), (32, 64)), True),
    ],
    ids=["nan", "fill", "zeros", "other range", "other type"],
)
def test_one_file_does_not_spoil_the_range_of_the_others(videos, odd, is_named, capsys):
    usual = np.resize(np.arange(280, 301, dtype="f4"), (32, 64))
    tifffile.imwrite(videos / "north.tif", usual)
    usual[:20] = np.finfo("f4").min
    tifffile.imwrite(videos / "south.tif", usual)
    tifffile.imwrite(videos / "odd.tif", odd)
    assert value_range(find_images(str(videos)), LIMITS) == (280, 300)
    assert ("odd.tif" in capsys.readouterr().err) == is_named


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


@pytest.fixture
def old_outputs(tmp_path):
    """A copy of what 043925b6 made of TIFFs, as if it had made it here."""
    say_once.cache_clear()
    shutil.copytree(TESTS / "released/043925b6" / "tiff", tmp_path, dirs_exist_ok=True)
    for description in tmp_path.glob("*/dataset.json"):
        description.write_text(description.read_text().replace("/tiff", str(tmp_path)))


@pytest.mark.slow
def test_earlier_masks_of_tiffs_and_their_archives_are_done_again_once(
    old_outputs, segment_stages, tmp_path, capsys
):
    config = segment_stages.config(
        model=str(TESTS / "released/fb2ae98" / "model"), chunk_images=4, precision="float32"
    )
    export(
        ExportConfig(
            masks=config.output, images=config.images, output=str(tmp_path / "images"), format="images"
        )
    )
    assert "hyperstack.tif is left out" in capsys.readouterr().err

    write_hyperstack(tmp_path / "videos" / "new.tif", 2, imagej=True)
    done = {outcome.source for outcome in segment_stages.run(config) if outcome.entry}
    assert done == {"archive.zip", "composite.tif to still.tif", "hyperstack.tif", "new.tif", "plain.tif"}
    messages = capsys.readouterr().err
    assert "may have misread the TIFFs" in messages
    assert "few grey levels" in messages, "the scrambled planes had been measured"
    stills = [
        "archive.zip/composite.tif",
        "archive.zip/still.tif",
        "composite.tif",
        "planar.tif",
        "still.tif",
    ]
    counts = {"hyperstack.tif": 4, "new.tif": 2, "plain.tif": 8}
    frames = {(name, number) for name, count in counts.items() for number in range(count)}
    assert segment_stages.masks(config).keys() == {(name, None) for name in stills} | frames
    assert {outcome.source for outcome in segment_stages.plan(config)} == {""}, "nothing is done a third time"


def test_earlier_flow_of_tiffs_is_done_again(old_outputs, stages):
    config = stages.config(decode={"clip_frames": 4}, skip_motionless=False, prune=True)
    done = {outcome.source for outcome in stages.run(config) if outcome.entry and outcome.entry.num_rows}
    assert done == {"hyperstack.tif", "plain.tif"}
    assert stages.table(config)["video"].to_pylist() == ["hyperstack.tif"] * 4 + ["plain.tif"] * 8


@pytest.fixture
def guessed_output(tmp_path, segment_stages):
    """The config of a copy of the masks that 58b494cd made of TIFFs, as if it had made them here."""
    say_once.cache_clear()
    shutil.copytree(TESTS / "released/58b494cd" / "tiffs", tmp_path, dirs_exist_ok=True)
    record = tmp_path / "masks" / "dataset.json"
    record.write_text(record.read_text().replace("/tiffs", str(tmp_path)))
    model = str(TESTS / "released/fb2ae98" / "model")
    return segment_stages.config(model=model, chunk_images=16, precision="float32")


def test_tiffs_that_cannot_be_computed_again_keep_their_results(guessed_output, segment_stages, tmp_path):
    before = segment_stages.masks(guessed_output)
    (tmp_path / "videos" / "movie.ome.tif").unlink()
    segment_stages.plan(replace(guessed_output, decode=FrameSelection(max_bytes=128)))
    assert segment_stages.masks(guessed_output) == before
    assert "hyperstack.tif" in {outcome.source for outcome in segment_stages.run(guessed_output)}


@pytest.mark.variant
def test_new_inputs_of_an_older_output_cost_one_write_together(guessed_output, segment_stages, tmp_path):
    segment_stages.run(guessed_output)
    checked = tmp_path / "masks" / "ledger" / "checked-tiffs"
    before = {*checked.iterdir()}
    for number in range(3):
        write_hyperstack(tmp_path / "videos" / f"new-{number}.tif", 2, imagej=True)
    segment_stages.run(guessed_output)
    assert len({*checked.iterdir()} - before) == 1


@pytest.mark.variant
def test_an_interrupted_rerun_keeps_the_tiffs_that_it_has_done_again(guessed_output, segment_stages):
    job = segment_stages.job(guessed_output)
    inputs = JobInputs(job.config)
    left = inputs.to_do(job.output, inputs.take_up(job.output), tidy=True)
    first = next(unit for unit in left if isinstance(unit, Input))
    left.close()
    outcomes = segment_stages.run(guessed_output, pass_stages([PlanChunks(job)], [first]))
    outcomes += segment_stages.run(guessed_output)
    done = sorted(outcome.source for outcome in outcomes if outcome.entry)
    assert done == ["bands.tif to stain.tif", "hyperstack.tif", "movie.ome.tif"]


@pytest.mark.slow
def test_earlier_masks_with_guessed_axes_are_done_again_once(guessed_output, segment_stages, capsys):
    done = {outcome.source for outcome in segment_stages.run(guessed_output) if outcome.entry}
    assert done == {"bands.tif to stain.tif", "hyperstack.tif", "movie.ome.tif"}
    messages = capsys.readouterr().err
    assert "may have misread the TIFFs" in messages
    assert "few grey levels" in messages, "the value for no data had been measured"
    stills = {(f"{name}.tif", None) for name in ("bands", "cutout", "map", "stain")}
    counts = {"hyperstack.tif": 2, "movie.ome.tif": 8}
    frames = {(name, number) for name, count in counts.items() for number in range(count)}
    assert segment_stages.masks(guessed_output).keys() == stills | frames
    assert {outcome.source for outcome in segment_stages.plan(guessed_output)} == {""}


@pytest.mark.variant
def test_an_export_leaves_out_older_stacks_until_a_rerun(guessed_output, segment_stages, tmp_path, capsys):
    places = {"masks": guessed_output.output, "images": guessed_output.images}
    export(ExportConfig(**places, output=str(tmp_path / "images"), format="images"))
    messages = capsys.readouterr().err
    assert "bands.tif is left out" in messages
    assert "hyperstack.tif is left out" in messages
    segment_stages.run(guessed_output)
    assert export(ExportConfig(**places, output=str(tmp_path / "all"), format="images"))["images"] == 14


def test_given_axes_decide_which_files_are_videos(videos):
    pages = np.array([picture(number)[..., 0] for number in (1, 2)])
    tifffile.imwrite(videos / "a.tif", pages)
    (videos / "list.txt").write_text("a.tif")
    for spec in (videos, videos / "a.tif", videos / "list.txt"):
        (source,) = find_images(str(spec), limits=replace(LIMITS, tiff_axes="CYX"))
        assert source.kind == "image"
    assert np.array_equal(read_image(videos / "a.tif", tiff_axes="CYX"), pages[[0, 1, 0]])
