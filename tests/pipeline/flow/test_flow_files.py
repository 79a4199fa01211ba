"""Flow that other tools made: Middlebury's .flo and KITTI's PNG, alone and as a dataset to train from."""

import re
import shutil
import struct
from pathlib import Path

import cv2
import numpy as np
import pyarrow.parquet as pq
import pytest

from gwm.cli.dry_run import describe
from gwm.cli.main import main
from gwm.commands.prepare import prepare
from gwm.common.errors import UnitError
from gwm.flow.flow_files import (
    decode_flo,
    decode_kitti,
    encode_flo,
    encode_kitti,
    read_dense_flow,
    read_flow_file,
)
from gwm.formats.dataset import Dataset
from gwm.formats.flow_reader import FrameReader, open_flow_dataset
from gwm.formats.flow_record import decode_flow
from gwm.resume.verify import OURS


def on_the_grid(seed: int = 0, height_px: int = 6, width_px: int = 9) -> np.ndarray:
    """Any flow that a shard can hold, its extremes too."""
    stored = np.random.default_rng(seed).integers(-511 * 64, 511 * 64 + 1, (2, height_px, width_px))
    stored[0, 0, :3] = 511 * 64, -511 * 64, 0
    return decode_flow(stored.astype(np.int16))


@pytest.mark.parametrize(("encode", "decode"), [(encode_flo, decode_flo), (encode_kitti, decode_kitti)])
def test_flow_on_the_grid_returns_exactly(encode, decode):
    flow = on_the_grid()
    assert np.array_equal(decode(encode(flow)), flow)
    flow[:, 2, 3] = np.nan
    assert np.array_equal(decode(encode(flow)), flow, equal_nan=True)


def test_the_formats_are_those_of_others(test_data):
    """Middlebury's against a published file; KITTI's against its definition."""
    published = test_data / "flow_reference" / "blackswan_00003.flo"
    assert encode_flo(read_flow_file(str(published))) == published.read_bytes()
    flow = on_the_grid()
    flow[:, 1, 1] = np.nan
    image = cv2.imdecode(np.frombuffer(encode_kitti(flow), np.uint8), cv2.IMREAD_UNCHANGED)
    known = np.isfinite(flow[0])
    assert image.dtype == np.uint16
    assert np.array_equal(image[..., 0], known)
    assert np.array_equal(image[known][:, :0:-1], (flow[:, known].T * 64 + 2**15))


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.flo", b"PIEH"),
        ("a.flo", b"PIEH" + struct.pack("<ii", 2**30, 2**30)),
        ("a.flo", b"HEIP" + struct.pack("<ii2f", 1, 1, 0, 0)),
        ("a.png", b"no image"),
        ("a.png", cv2.imencode(".png", np.zeros((4, 4, 3), np.uint8))[1].tobytes()),
    ],
)
def test_what_is_no_flow_file_is_said(tmp_path, name, content):
    (tmp_path / name).write_bytes(content)
    with pytest.raises(UnitError, match=f"{name} is not a flow file that can be read"):
        read_flow_file(str(tmp_path / name))


def write_flows(root: Path, video: str, num_frames: int, gaps: tuple[int, ...], suffix: str) -> dict:
    """The flow of `moving_texture` with some noise, in the folders of the published code."""
    flows = {}
    for gap in gaps:
        folder = root / f"Flows_gap{gap}" / video
        folder.mkdir(parents=True)
        for frame in range(max(0, -gap), min(num_frames, num_frames - gap)):
            noise = np.random.default_rng([frame, abs(gap)]).integers(-8, 9, (2, 48, 64)) / 64
            flows[frame, gap] = (np.reshape([-2 * gap, -gap], (2, 1, 1)) + noise).astype(np.float32)
            encode = encode_flo if suffix == ".flo" else encode_kitti
            (folder / f"{frame:05d}{suffix}").write_bytes(encode(flows[frame, gap]))
    return flows


@pytest.mark.parametrize("suffix", [".flo", ".png"])
def test_training_reads_imported_flow_exactly(stages, make_frame_folder, tmp_path, suffix):
    make_frame_folder("bear", num_frames=11)
    flows = write_flows(tmp_path, "bear", 11, (1, -2), suffix)
    config = stages.config(estimate_flow={"files": str(tmp_path / "Flows_gap{gap}"), "gaps": (1, -2)})
    assert {outcome.status for outcome in stages.run(config)} == {"done"}
    opened = open_flow_dataset(config.output)
    assert (opened.gaps, opened.num_frames) == ((1, -2), 11)
    reader, seen = FrameReader(opened), 0
    shards = [pq.read_table(opened.dataset.shard_url(shard.unit)) for shard in opened.shards]
    numbers = [number for shard in shards for number in shard["frame_index"].to_pylist()]
    for frame_id, frame in enumerate(numbers):
        read = reader.read(frame_id)
        for position, gap in enumerate(opened.gaps):
            assert read.has_flow[position] == ((frame, gap) in flows)
            if (frame, gap) in flows:
                assert np.array_equal(read.flow[position], flows[frame, gap])
                seen += 1
    assert seen == len(flows) == 19
    assert shards[0].schema.metadata[b"estimator"] == b"files"


@pytest.mark.parametrize(
    ("content", "said"),
    [
        (None, r"there is no .*bear/00002.flo or .png"),
        (b"x", r"00002.flo is not a flow file"),
        (encode_flo(on_the_grid()), r"bear has flow files of different sizes"),
        (
            encode_flo(np.full((2, 48, 64), np.nan, np.float32)),
            r"00002.flo has pixels without flow, 100% .* sparse",
        ),
    ],
)
def test_flow_that_is_not_all_there_fails_its_clip(stages, make_frame_folder, tmp_path, content, said):
    make_frame_folder("bear", num_frames=5)
    write_flows(tmp_path, "bear", 5, (1,), ".flo")
    third = tmp_path / "Flows_gap1" / "bear" / "00002.flo"
    third.unlink()
    if content is not None:
        third.write_bytes(content)
    config = stages.config(estimate_flow={"files": str(tmp_path / "Flows_gap1"), "gaps": (1,)})
    (outcome,) = stages.run(config)
    assert outcome.status == "quarantined"
    assert re.search(said, outcome.reason)


def test_a_few_pixels_without_flow_get_that_of_their_neighbours(tmp_path):
    flow = np.zeros((2, 20, 30), np.float32)
    flow[0, :, 15:], flow[1, 10:] = 3, -2
    holed = flow.copy()
    holed[:, :4, 22:] = holed[:, 14:18, 2:8] = np.nan
    holed[1, 0, 0] = np.inf
    for name, encode in (("a.flo", encode_flo), ("a.png", encode_kitti)):
        (tmp_path / name).write_bytes(encode(holed))
        assert np.array_equal(read_dense_flow(str(tmp_path / name)), flow)


def write_steady_flow(root: Path, numbers: range, right_px: float) -> None:
    """Writes the flow of `moving_texture`, which is right with -2 px."""
    (root / "Flows_gap1/bear").mkdir(parents=True, exist_ok=True)
    flow = np.stack([np.full((48, 64), right_px), np.full((48, 64), -1)]).astype(np.float32)
    for number in numbers:
        (root / f"Flows_gap1/bear/{number:05d}.flo").write_bytes(encode_flo(flow))


@pytest.mark.usefixtures("without_ray")
@pytest.mark.parametrize("is_archive", [False, True])
def test_a_rerun_reads_the_clips_of_changed_files_again(
    stages, make_frame_folder, tmp_path, capfd, is_archive
):
    frames = make_frame_folder("bear", num_frames=24)
    files = tmp_path / "Flows_gap1"
    config = stages.config(estimate_flow={"files": str(files), "gaps": (1,)})
    if is_archive:
        shutil.make_archive(str(frames.parent / "pack"), "zip", frames.parent, "bear")
        shutil.rmtree(frames)
        (files / "pack.zip").mkdir(parents=True)
        (files / "pack.zip/bear.frames").symlink_to(files / "bear")

    def run() -> tuple[int, int, str]:
        units = prepare(config)["units"]
        return units["done"], units["quarantined"], capfd.readouterr().err

    write_steady_flow(tmp_path, range(8), -2)
    write_steady_flow(tmp_path, range(8, 20), 2)
    *counts, said = run()
    assert (counts, said.count("do not fit their frames: probably their horizontal direction")) == ([1, 2], 1)
    assert run()[:2] == (0, 2)
    assert len(stages.table(config)) == 8

    write_steady_flow(tmp_path, range(23), -2)  # the first clip's are only touched
    assert describe(config)["inputs"]["left"] == 1
    *counts, said = run()
    assert (counts, "do not fit" in said) == ([2, 0], False)

    write_steady_flow(tmp_path, range(8, 23), -2.25)
    *counts, said = run()
    assert (counts, "have changed" in said) == ([2, 0], True)
    table = stages.table(config)
    assert [flow[0] / 64 for flow in table["flow_p1"].to_pylist()[:-1]] == [-2] * 8 + [-2.25] * 15

    (stamp,) = Path(config.output).glob("ledger/checked-flow-files/*")
    assert OURS.fullmatch(str(stamp.relative_to(config.output)))
    stamp.unlink()
    (files / "bear/00003.flo").unlink()
    assert describe(config)["inputs"]["left"] == 0
    assert run()[:2] == (0, 0)
    assert stages.table(config).drop_columns("pts_s").equals(table.drop_columns("pts_s"))  # these are all NaN


@pytest.mark.usefixtures("without_ray")
@pytest.mark.parametrize(
    "words",
    [
        ["max_frames=1"],
        ["max_frames=2"],
        ["max_frames=7"],
        ["decode.clip_frames=4", "decode.max_clips=2"],
        ["decode.stride=3"],
    ],
)
def test_an_export_of_some_frames_is_read_back_whole(make_video, tmp_path, capfd, words):
    video, common = make_video(), ["decode.short_side_px=48", "tracking.uri=none"]
    assert (
        main(["prepare", str(video), f"{tmp_path}/flow", "estimate_flow.estimator=dis", *common, *words]) == 0
    )
    assert main(["export", f"{tmp_path}/flow", f"{tmp_path}/files", "format=flo"]) == 0
    files = f"estimate_flow.files={tmp_path}/files/Flows_gap{{gap}}"
    assert main(["prepare", f"{tmp_path}/files/JPEGImages", f"{tmp_path}/again", files, *common]) == 0
    assert "do not fit" not in capfd.readouterr().err

    def flows(name: str) -> list[dict]:
        shards = map(pq.read_table, Dataset(url=f"{tmp_path}/{name}").shards())
        rows = sorted(
            (row for shard in shards for row in shard.to_pylist()), key=lambda row: row["frame_index"]
        )
        return [{column: row[column] for column in row if "flow_" in column} for row in rows]

    assert flows("again") == flows("flow")
