"""Pseudo-labels: which frames share a background, which frames the label stage takes, and how labels are kept."""

from dataclasses import replace
from itertools import chain, islice
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from gwm.common.placement import TrainPlacement, WorkerPlacement
from gwm.config import TrainConfig
from gwm.extras.demo.scenes import write_video
from gwm.formats.checkpoints import CHECKPOINTS, Checkpoints, TrainingState
from gwm.formats.flow_reader import FlowDataset, FrameReader, open_flow_dataset
from gwm.formats.manifest import ShardEntry
from gwm.training import label_job, pseudo_labels
from gwm.training.batches import BatchLoader
from gwm.training.initial import initial_segmenter
from gwm.training.instances import round_frames
from gwm.training.label_store import FOLDER, LabelStore, encode_label
from gwm.training.log import Listener
from gwm.training.loop import TrainJob
from gwm.training.pseudo_labels import PseudoLabels
from gwm.training.shapes import FrameShapes
from gwm.training.validation import validation_frames
from gwm_model.learning.labeller import FrameLabel
from gwm_model.scene.background import Background
from tests.helpers.fixed_camera import footage
from tests.helpers.stages import StagesOfPrepare

MASK_SIZE, CPU = (32, 48), torch.device("cpu")


def flow_of(stages: StagesOfPrepare, frames: np.ndarray, **decode: int) -> FrameReader:
    (stages.folder / "videos").mkdir()
    write_video(stages.folder / "videos/video.mp4", frames)
    stages.run(config := stages.config(decode=decode))
    return FrameReader(open_flow_dataset(config.output, compact=True))


def cues(labels: PseudoLabels, frame_id: int) -> np.ndarray:
    frame = labels.reader.read(frame_id)
    return labels.cues(frame_id, frame.image, frame.flow[frame.has_flow])


@pytest.mark.parametrize("camera", ["static", "turned at the end", "panning"])
def test_frames_of_one_view_share_a_background_in_any_order(
    camera: str, stages: StagesOfPrepare, monkeypatch: pytest.MonkeyPatch
) -> None:
    frames = footage(48, visit=range(48))[0]
    shifts = {"static": [0] * 48, "turned at the end": [0] * 41 + [9] * 7, "panning": range(48)}[camera]
    frames = np.stack([np.roll(frame, shift, 1) for frame, shift in zip(frames, shifts, strict=True)])
    reader = flow_of(stages, frames, spread_frames=8, max_clips=1)
    ids = range(reader.flow.num_frames)
    num_moved = sum(shifts[reader.read_image(each)[1]] > 0 for each in ids)
    monkeypatch.setattr(Background, "of", estimated := Mock(wraps=Background.of))
    labels = PseudoLabels(reader, MASK_SIZE, CPU)
    in_order = [cues(labels, each) for each in ids]
    assert (len(ids), num_moved > 0) == (8, camera != "static")
    assert estimated.call_count == (8 if camera == "panning" else 1 + num_moved)
    for frame_id in (7, 4):
        assert np.array_equal(cues(PseudoLabels(reader, MASK_SIZE, CPU), frame_id), in_order[frame_id])


def test_a_unit_of_a_long_video_has_only_the_shards_that_its_background_needs(
    stages: StagesOfPrepare, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pseudo_labels, "MAX_VIDEO_FRAMES", 3)
    monkeypatch.setattr(label_job, "UNIT_FRAMES", 1)
    reader = flow_of(stages, footage(24, visit=range(24))[0], clip_frames=3)
    units = [*label_job.units_of(reader, range(0, 24, 3))]
    assert (len(units), max(len(unit.flow.shards) for unit in units)) == (8, 1 + 3)
    whole = PseudoLabels(reader, MASK_SIZE, CPU)
    shapes = FrameShapes(usual_input=MASK_SIZE, usual_mask=MASK_SIZE, inputs=None)
    for unit in label_job.ComputeCues(TrainConfig(flow="", output=""), shapes).work(units[0]):
        assert np.array_equal(unit.cues[0][1], cues(whole, 0))


def test_an_extended_training_labels_only_the_frames_of_its_new_steps(train_config: TrainConfig) -> None:
    config = replace(train_config, num_steps=1000, batch_size=8)
    segmenter, real = initial_segmenter(config, None), open_flow_dataset(config.flow)
    loader = BatchLoader(real, segmenter, Mock(), config)
    loader.flow = flow = FlowDataset(
        [ShardEntry(unit="a", source="a", num_rows=10**5)], real.gaps, real.dataset
    )
    loader.held_out = validation_frames(loader)
    job = TrainJob(config=config, flow=flow, events=Listener(print))
    assert len(label_job.frames_to_read(job, loader)) > 8000
    Checkpoints(f"{config.output}/{CHECKPOINTS}").write(
        segmenter, torch.optim.AdamW(segmenter.parameters()), TrainingState(step=990)
    )
    left = label_job.frames_to_read(job, loader)
    assert left > {*chain.from_iterable(islice(loader.frame_ids(8, 990), 10))}
    assert len(left) <= 80 + 64 + 6  # with the frames of the validation and of the previews
    with_head = label_job.frames_to_read(replace(job, trains_instances=True), loader)
    assert with_head == left.union(*(round_frames(loader, number) for number in range(3)))


@pytest.mark.parametrize(("num_cpus", "num_gpus"), [(0, 1), (56, 1), (200, 4), (4000, 8)])
def test_the_label_stage_takes_as_many_gpus_as_its_cores_can_feed(
    num_cpus: int, num_gpus: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(label_job, "num_cpus_at", lambda _: num_cpus)
    config = TrainConfig(flow="", output="", num_workers=8, placement=TrainPlacement())
    assert label_job.num_gpu_workers(config) == num_gpus


@pytest.mark.parametrize(
    ("num_cpus", "num_gpus", "address", "pays"),
    [(8, 0, None, False), (64, 0, None, True), (8, 1, None, True), (8, 0, "auto", True)],
)
def test_workers_with_all_cpus_and_no_gpu_make_their_own_labels(
    num_cpus: int, num_gpus: int, address: str | None, pays: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(label_job, "num_cpus_at", lambda _: num_cpus)
    placement = TrainPlacement(address=address, train_worker=WorkerPlacement(num_cpus=4, num_gpus=num_gpus))
    config = TrainConfig(flow="", output="", num_workers=2, placement=placement)
    assert label_job.pays_to_label_ahead(config) == pays


def label(value: int) -> bytes:
    return encode_label(FrameLabel(np.full(MASK_SIZE, value, np.int8), np.zeros(MASK_SIZE, np.bool_)))


def values(store: LabelStore, ids: range) -> list[int | None]:
    return [None if (found := store.get(each, MASK_SIZE)) is None else int(found.label[0, 0]) for each in ids]


def test_labels_are_read_on_demand_and_a_damaged_one_can_be_replaced(tmp_path: Path) -> None:
    store = LabelStore(str(tmp_path))
    for ids in ((3, 0), (1,)):
        for frame_id in ids:
            store.add(frame_id, label(10 + frame_id))
        store.write()
    store, again = (LabelStore(str(tmp_path)) for _ in range(2))
    assert values(store, range(4)) == [10, 11, None, 13]
    larger = max((tmp_path / FOLDER).glob("*.bin"), key=lambda file: file.stat().st_size)
    larger.write_bytes(larger.read_bytes()[:-1])
    assert values(again, range(4)) == [None, 11, None, 13]
    again.add(0, label(10))
    again.write()
    assert values(LabelStore(str(tmp_path)), range(4)) == [10, 11, None, 13]


def test_a_damaged_file_of_labels_is_left_out(tmp_path: Path) -> None:
    store = LabelStore(str(tmp_path))
    store.add(1, label(11))
    store.write()
    (tmp_path / FOLDER / "damaged.parquet").write_bytes(b"PAR1")
    assert values(LabelStore(str(tmp_path)), range(2)) == [None, 11]
