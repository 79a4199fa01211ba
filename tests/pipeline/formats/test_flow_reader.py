"""Flow datasets as training reads them: every frame once an epoch, in an order that a resumed run finds again."""

import pickle
import shutil
from dataclasses import replace
from itertools import islice
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from gwm.common.errors import GwmError
from gwm.formats.dataset import Dataset, unit_id
from gwm.formats.flow_reader import FlowDataset, FrameReader, open_flow_dataset, steps_for
from gwm.formats.flow_record import decode_flow, stored_integers
from gwm.formats.manifest import ShardEntry
from gwm.formats.shard_index import ShardIndex
from gwm.io.s3 import PatientS3
from gwm.resume.verify import verify
from gwm_model.images import decode_image
from tests.helpers.fault_proxy import Faults, fault_proxy


def prepared(stages, config) -> str:
    stages.run(config)
    return config.output


def index_of(rows: list[int], sources: str = "vvvv") -> FlowDataset:
    shards = tuple(
        ShardEntry(unit=str(number), source=sources[number], num_rows=count, num_bytes=1, sha256="")
        for number, count in enumerate(rows)
    )
    return FlowDataset(shards, (1, -1), Dataset(url="nowhere"))


def test_an_epoch_draws_each_frame_once_in_an_order_of_its_own() -> None:
    flow = index_of([3, 5, 1, 9])
    assert sorted(flow.epoch(seed=0, epoch=0)) == list(range(18))
    assert list(flow.epoch(1, 4)) == list(flow.epoch(1, 4))
    assert list(flow.epoch(1, 4)) != list(flow.epoch(1, 5))
    assert list(flow.epoch(1, 4)) != list(flow.epoch(2, 4))


@pytest.mark.parametrize("by_video", [False, True])
def test_batches_from_a_later_step_are_the_later_batches(by_video: bool) -> None:
    flow = index_of([3, 5, 9])
    everything = list(islice(flow.batches(0, 4, 0, by_video=by_video), 12))
    assert list(islice(flow.batches(0, 4, 7, by_video=by_video), 5)) == everything[7:]


def test_a_batch_larger_than_the_dataset_draws_frames_again() -> None:
    assert sorted(next(index_of([2, 1]).batches(0, 6, 0))) == [0, 0, 1, 1, 2, 2]


def test_by_video_each_video_is_drawn_equally_often_and_its_frames_too() -> None:
    flow = index_of([2, 30, 4, 6], sources="abac")  # two shards of one video
    batches = islice(flow.batches(0, 100, 0, by_video=True), 90)
    drawn = np.bincount(np.concatenate(list(batches)), minlength=42)
    video = np.repeat(list("abac"), [2, 30, 4, 6])
    for name, frames in (("a", 6), ("b", 30), ("c", 6)):
        expected = 9000 / 3 / frames
        assert np.abs(drawn[video == name] - expected).max() < 5 * np.sqrt(expected)


def test_training_takes_a_step_for_each_frame_within_bounds() -> None:
    assert [steps_for(num_frames) for num_frames in (100, 3000, 2 * 10**6)] == [800, 3000, 20_000]


def test_frames_are_the_rows_of_the_shards(stages, make_video) -> None:
    make_video(num_frames=20)
    flow = open_flow_dataset(prepared(stages, stages.config()))
    assert flow.num_frames == 20
    reader, table = FrameReader(flow), stages.table(stages.config())
    images = [decode_image(encoded) for encoded in table["image"].to_pylist()]
    stored, seen = stored_integers(table, 1), []
    for frame_id in range(20):
        frame = reader.read(frame_id)
        (number,) = [number for number, image in enumerate(images) if np.array_equal(image, frame.image)]
        assert np.array_equal(frame.flow[flow.gaps.index(1)], decode_flow(stored[number]))
        assert frame.has_flow.tolist() == [number < 19, number > 0]
        seen.append(number)
    assert sorted(seen) == list(range(20))


def test_a_frame_in_a_bucket_costs_one_request_for_its_own_bytes(
    s3_server: str, s3, stages, make_video, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_video(num_frames=16, height_px=240, width_px=320)
    flow = open_flow_dataset(
        prepared(stages, stages.config(output=f"{s3.url}/flow", decode={"clip_frames": 16}))
    )
    with fault_proxy(s3_server, Faults()) as proxy:
        monkeypatch.setenv("AWS_ENDPOINT_URL", proxy.endpoint)
        PatientS3.clear_instance_cache()
        reader = FrameReader(flow)
        for frame_id in range(16):
            assert reader.read(frame_id).flow.shape == (2, 2, 240, 320)
    PatientS3.clear_instance_cache()
    assert proxy.requests <= 16 + 3  # and those for the places of the rows
    assert proxy.sent_bytes < 1.2 * flow.shards[0].num_bytes


def test_shards_of_version_1_are_read_too(stages, make_video) -> None:
    """They hold tensors in the place of lists, and no shots."""
    make_video(num_frames=3)
    flow = open_flow_dataset(prepared(stages, stages.config()))
    frames = [FrameReader(flow).read(number).flow for number in range(3)]
    shard = flow.dataset.shard_url(flow.shards[0].unit)
    table = pq.read_table(shard).drop_columns(["flow_height_px", "flow_width_px", "shot"])
    for name, gap in (("flow_p1", 1), ("flow_m1", -1)):
        tensors = pa.FixedShapeTensorArray.from_numpy_ndarray(stored_integers(table, gap))
        table = table.set_column(table.column_names.index(name), name, tensors)
    pq.write_table(table, shard, row_group_size=1)
    assert np.array_equal([FrameReader(flow).read(number).flow for number in range(3)], frames)
    assert np.any(frames)


def test_what_holds_no_flow_is_refused(stages, make_video, tmp_path: Path) -> None:
    with pytest.raises(GwmError, match="There is no optical flow in"):
        open_flow_dataset(str(tmp_path))
    make_video(num_frames=1)  # one frame has no flow: its video is in quarantine
    with pytest.raises(GwmError, match="is empty"):
        open_flow_dataset(prepared(stages, stages.config()))


def test_the_compact_index_is_the_same_dataset(rendered_flow: str, tmp_path: Path) -> None:
    """Also without a manifest, and with a shard that somebody has named otherwise."""
    copy = Path(shutil.copytree(rendered_flow, tmp_path / "flow"))
    for is_renamed in (False, True):
        if is_renamed:
            next((copy / "shards").iterdir()).rename(copy / "shards/copy.parquet")
        else:
            assert verify(str(copy)) == []  # it writes the manifest
        whole, compact = open_flow_dataset(str(copy)), open_flow_dataset(str(copy), compact=True)
        assert [*compact.shards] == [
            replace(each, sha256="", keys=b"", video_units=0) for each in whole.shards
        ]
        assert compact.content_digest() == whole.content_digest()


def test_an_index_takes_few_bytes_and_draws_by_video_as_lists_of_frames_would() -> None:
    entries = [ShardEntry(unit=unit_id(n), source=f"v{n * 7 % 30}", num_rows=1 + n % 5) for n in range(3000)]
    flow = FlowDataset(ShardIndex.of(entries), (1,), Dataset(url=""))
    assert len(pickle.dumps(flow)) < 33 * len(entries)
    videos: dict[str, list[int]] = {}
    for entry, first in zip(entries, flow.first_ids(), strict=True):
        videos.setdefault(entry.source, []).extend(range(first, first + entry.num_rows))
    generator = np.random.default_rng([3, 11])
    expected = [generator.choice([*videos.values()][video]) for video in generator.integers(30, size=50)]
    assert next(flow.batches(3, 50, 11, by_video=True)) == expected
