"""Each stage position of a TIFF is a video of its own."""

from pathlib import Path

import numpy as np
import pytest
import tifffile

from gwm.cli.main import main
from gwm.common.errors import DONE
from gwm.config import DecodeLimits
from gwm.inputs import file_kinds
from gwm.inputs.kinds import Source
from gwm.inputs.positions import joined_as_begun
from gwm.inputs.sources import find_images, unpacked
from gwm.media.frames import all_frames
from gwm.media.video import probe
from tests.helpers.input_files import pack, put, rows

LEVELS = np.array([[10, 20, 30], [110, 120, 130]], np.uint8)
"""The grey level of each position's frames."""
PLATE = LEVELS[..., None, None] * np.ones((40, 48), np.uint8)


def write_series(path: Path, stacks: np.ndarray = PLATE) -> None:
    with tifffile.TiffWriter(path) as writer:
        for number, stack in enumerate(stacks, 1):
            metadata = {"axes": "TYX"[-stack.ndim :], "TimeIncrement": number}
            writer.write(stack, photometric="minisblack", metadata=metadata)


def videos_in(spec: Path) -> list[Source]:
    return [*unpacked(find_images(str(spec), archives=True), DecodeLimits(), 9)]


def levels_of(video: Source) -> list[int]:
    return all_frames(video, probe(video)).read(40, 48, DecodeLimits())[:, 0, 0, 0].tolist()


@pytest.mark.parametrize("spec", ["in", "list.txt", "a.tar.gz"])
def test_each_series_of_ome_has_its_own_frames_and_times(spec: str, tmp_path: Path) -> None:
    put(tmp_path, {"list.txt": "in/a.ome.tif", "in/a.ome.tif": ""})
    write_series(tmp_path / "in/a.ome.tif")
    pack(tmp_path / "a.tar.gz", {"a.ome.tif": (tmp_path / "in/a.ome.tif").read_bytes()})
    videos = videos_in(tmp_path / spec)
    assert [each.name.rpartition("a.ome.tif/")[2] for each in videos] == ["position-1.tif", "position-2.tif"]
    assert [*map(levels_of, videos)] == LEVELS.tolist()
    assert [probe(each).times_s.tolist() for each in videos] == [[0, 1, 2], [0, 2, 4]]
    assert not probe(videos[0]).notes


@pytest.mark.parametrize("axes", ["PTYX", "TRYX"])
def test_an_axis_of_positions_divides_a_stack(axes: str, tmp_path: Path) -> None:
    stored = PLATE.swapaxes(0, 1) if axes[0] == "T" else PLATE
    tifffile.imwrite(tmp_path / "a.tif", stored, photometric="minisblack", metadata={"axes": axes})
    assert [*map(levels_of, videos_in(tmp_path))] == LEVELS.tolist()


@pytest.mark.parametrize(("name", "stacks"), [("a.tif", PLATE), ("a.ome.tif", PLATE.reshape(6, 40, 48))])
def test_a_video_that_was_written_in_pieces_stays_one(name: str, stacks: np.ndarray, tmp_path: Path) -> None:
    write_series(tmp_path / name, stacks)
    assert [*map(levels_of, videos_in(tmp_path))] == [LEVELS.ravel().tolist()]


def test_positions_get_masks_and_overlays_of_their_own(tiny_model: str, tmp_path: Path) -> None:
    write_series(tmp_path / "a.ome.tif")
    masks = tmp_path / "masks"
    assert main(["segment", str(tmp_path / "a.ome.tif"), str(masks), f"model={tiny_model}"]) == DONE
    assert [(row["source"], row["frame_index"]) for row in rows(str(masks))] == [
        (f"a.ome.tif/position-{position}.tif", frame) for position in (1, 2) for frame in range(3)
    ]
    assert len([*masks.glob("a.ome.tif/*.mp4")]) == 2


def test_a_file_that_was_begun_as_one_video_goes_on_so(
    tiny_model: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_series(tmp_path / "a.ome.tif")
    masks = tmp_path / "masks"
    command = ["segment", str(tmp_path / "a.ome.tif"), str(masks), f"model={tiny_model}", "chunk_images=3"]
    with monkeypatch.context() as earlier:
        earlier.setattr(file_kinds, "_has_positions", lambda *_: False)
        assert main(command) == DONE
    before = rows(str(masks))
    kept, lost = masks.glob("shards/*.parquet")
    written_ns = kept.stat().st_mtime_ns
    lost.unlink()
    assert main(command) == DONE
    assert rows(str(masks)) == before
    assert kept.stat().st_mtime_ns == written_ns


def test_so_does_one_in_an_archive(tmp_path: Path) -> None:
    write_series(tmp_path / "a.ome.tif")
    archive = pack(tmp_path / "a.tar", {"a.ome.tif": (tmp_path / "a.ome.tif").read_bytes()})
    (whole,) = joined_as_begun(archive, videos_in(tmp_path / "a.tar"), {"a.tar/a.ome.tif"})
    assert (whole.name, levels_of(whole)) == ("a.tar/a.ome.tif", LEVELS.ravel().tolist())
