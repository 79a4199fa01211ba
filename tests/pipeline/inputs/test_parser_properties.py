"""gwm's parsers of binary files and of names give a result or a clear refusal, and read back what was written."""

import io
import tarfile
import zipfile
from contextlib import suppress
from datetime import datetime
from itertools import product
from pathlib import Path
from urllib.parse import quote_plus

import numpy as np
import pytest
import tifffile
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from gwm.common.errors import GwmError, UnitError
from gwm.extras.recordings.file_names import parse_recording_name
from gwm.flow.flow_files import decode_flo, encode_flo
from gwm.formats.rle import decode_mask, encode_mask
from gwm.inputs.contents import read_contents
from gwm.inputs.files import read_input
from gwm.inputs.kinds import Source
from gwm.inputs.patterns import expand_braces, matcher
from gwm.io.s3_listing import split_off_keys
from gwm.media.ffmpeg.mp4 import Tables
from gwm_model.image_io.tiff.reader import TiffReader
from gwm_model.image_io.tiff.stream import TiffError
from tests.helpers.properties import ODD_BYTES, ODD_WORDS, SEEDED, spliced

SHAPES = st.tuples(st.integers(1, 6), st.integers(1, 6))
FLOWS = SHAPES.flatmap(lambda shape: arrays(np.float32, (2, *shape), elements=st.floats(-500, 500, width=32)))
MEMBERS = st.dictionaries(
    st.text("aé #?%", min_size=1, max_size=3).map("{}/b.jpg".format),
    st.binary(max_size=9),
    min_size=1,
)


def packed(suffix: str, members: dict[str, bytes]) -> bytes:
    file = io.BytesIO()
    if suffix == ".zip":
        with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as zipped:
            for name, content in members.items():
                zipped.writestr(zipfile.ZipInfo(name), content, zipfile.ZIP_DEFLATED)
        return file.getvalue()
    with tarfile.open(fileobj=file, mode="w") as tar:
        for name, content in members.items():
            header = tarfile.TarInfo(name)
            header.size = len(content)
            tar.addfile(header, io.BytesIO(content))
        return file.getvalue()  # cut before the padding, so that damage hits the members


def unpacked(file: Path, content: bytes) -> dict[str, bytes]:
    file = file.with_stem(f"{abs(hash(content))}")  # a process keeps an archive open by its name
    file.write_bytes(content)
    members = read_contents(Source(url=str(file), name="", kind="archive"), ["caption"]).members
    return {each.name[1:]: read_input(each.url, max_bytes=999, timeout_s=1) for each in members}


@pytest.mark.parametrize("suffix", [".tar", ".zip"])
@SEEDED
@given(members=MEMBERS)
def test_the_members_of_an_archive_are_read_back(
    suffix: str, tmp_path: Path, members: dict[str, bytes]
) -> None:
    assert unpacked(tmp_path / f"a{suffix}", packed(suffix, members)) == members


@pytest.mark.parametrize("suffix", [".tar", ".zip"])
@SEEDED
@given(data=st.data())
def test_a_damaged_archive_is_read_or_refused(suffix: str, tmp_path: Path, data: st.DataObject) -> None:
    valid = packed(suffix, {"é.jpg": b"image", "é.json": b'{"caption": "a"}'})
    with suppress(UnitError):
        members = unpacked(tmp_path / f"a{suffix}", data.draw(spliced(valid, ODD_BYTES)))
        assert not any(".." in name.split("/") for name in members)


@SEEDED
@given(st.lists(st.lists(st.text("ab/.", max_size=2), min_size=2, max_size=3), max_size=3))
def test_braces_expand_to_all_their_choices(groups: list[list[str]]) -> None:
    pattern = "".join(f"{{{','.join(choices)}}}" for choices in groups)
    assert {*expand_braces(pattern)} == {*map("".join, product(*groups))}


@SEEDED
@given(st.lists(st.sampled_from([*"ab/*?[]{},-!^\\", "**", "..", "1", "03"]), max_size=9).map("".join))
def test_any_pattern_matches_or_is_refused(pattern: str) -> None:
    with suppress(GwmError):
        assert matcher(pattern)("no such name.jpg") is False or "*" in pattern


@SEEDED
@given(arrays(bool, SHAPES))
def test_a_mask_is_read_back_from_its_runs(mask: np.ndarray) -> None:
    np.testing.assert_array_equal(decode_mask(encode_mask(mask), *mask.shape), mask)


@SEEDED
@given(spliced(encode_mask(np.eye(40, dtype=bool)), (*ODD_BYTES, b"o" * 6, b"O")))
def test_damaged_runs_are_decoded_or_refused(rle: bytes) -> None:
    try:
        assert decode_mask(rle, 40, 40).shape == (40, 40)
    except ValueError as error:
        assert str(error).startswith("its RLE")  # noqa: PT017


@SEEDED
@given(
    FLOWS,
    st.data(),
)
def test_a_flow_file_is_read_back_and_a_damaged_one_is_read_or_refused(
    flow: np.ndarray, data: st.DataObject
) -> None:
    np.testing.assert_array_equal(decode_flo(encode_flo(flow)), flow)
    try:
        assert len(decode_flo(data.draw(spliced(encode_flo(flow), ODD_BYTES)))) == 2
    except ValueError as error:
        assert str(error).startswith("it")  # noqa: PT017


def mp4_box(kind: bytes, content: bytes) -> bytes:
    return (8 + len(content)).to_bytes(4) + kind + content


@SEEDED
@given(
    spliced(mp4_box(b"ftyp", b"isom") + mp4_box(b"mdat", b"p" * 24) + mp4_box(b"moov", b"tables"), ODD_BYTES)
)
def test_any_mp4_keeps_its_length_and_only_media_data_is_hidden(content: bytes) -> None:
    tables = Tables(io.BytesIO(content))
    has_hidden = tables.hide_pictures()
    read = b"".join(iter(lambda: tables.read(7), b""))
    assert all(new in (old, 0) for new, old in zip(read, content, strict=True))
    assert read.partition(b"mdat")[0] == content.partition(b"mdat")[0]
    assert has_hidden or read == content


def tiff_of(frames: np.ndarray, writer: str) -> bytes:
    file = io.BytesIO()
    metadata = {"axes": "TYX", "finterval": 60, "TimeIncrement": 60, "UUID": "urn:uuid:0"}
    tifffile.imwrite(file, frames, photometric="minisblack", metadata=metadata, **{writer: True})
    return file.getvalue()


def frames_of(tiff: bytes) -> list[np.ndarray]:
    reader = TiffReader(io.BytesIO(tiff), max_pixels=10_000)
    frames = reader.layout().frames
    reader.times_s(len(frames))
    return [reader.read(frame).values for frame in frames[:9]]


@pytest.mark.parametrize("writer", ["imagej", "ome", "bigtiff"])
@SEEDED
@given(num_frames=st.integers(2, 4), data=st.data())
def test_a_stack_is_read_back_and_a_damaged_one_is_read_or_refused(
    writer: str, num_frames: int, data: st.DataObject
) -> None:
    frames = np.arange(num_frames * 64, dtype=np.uint8).reshape(-1, 2, 32)
    valid = tiff_of(frames, writer)
    np.testing.assert_array_equal(frames_of(valid), frames)
    with suppress(TiffError):
        frames_of(data.draw(spliced(valid, ODD_BYTES)))


@SEEDED
@given(st.lists(st.tuples(st.text("a/é +%&<\n", min_size=1), st.integers(0, 2**40)), min_size=1, max_size=4))
def test_the_keys_of_a_listing_are_read_back(objects: list[tuple[str, int]]) -> None:
    entries = "".join(
        f"<Contents><Key>{quote_plus(key)}</Key><ETag>&quot;e&quot;</ETag><Size>{size}</Size></Contents>"
        for key, size in objects
    )
    files, _ = split_off_keys(f"<List><EncodingType>url</EncodingType>{entries}</List>".encode())
    assert [*zip(files.urls, files.sizes, strict=True)] == objects


@SEEDED
@given(
    st.datetimes(datetime(2000, 1, 1), datetime(2037, 1, 1)),
    st.sampled_from(["cam_%Y%m%d_%H%M%S.mp4", "gate/%Y-%m-%d/%H-%M-%S.mp4", "gate %Y-%m-%dT%H.%M.%S.mkv"]),
    st.data(),
)
def test_the_time_in_a_name_is_read_back_and_any_name_is_read(
    time: datetime, layout: str, data: st.DataObject
) -> None:
    name = time.strftime(layout)
    assert parse_recording_name(name).time == time.replace(microsecond=0)
    other = parse_recording_name(data.draw(spliced(name, (*ODD_WORDS, "99", "/", "Z", "+25:99", "PM", "٣"))))
    assert not (other.time and other.is_ambiguous)
