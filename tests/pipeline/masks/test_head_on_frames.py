"""`gwm segment` with an instance head: frames get the objects of stills and their tracks; tiles, shards and limits."""

import csv
import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pyarrow.parquet as pq
import pytest

from gwm.cli.main import main
from gwm.commands.segment_plan import plan_segment
from gwm.config import DecodeLimits, SegmentConfig
from gwm.extras.demo.scenes import write_video
from gwm.extras.render.write_overlay import draw_mask
from gwm.formats.dataset import Dataset
from gwm.formats.masks import MaskRow, mask_rows
from gwm.formats.objects import with_objects
from gwm.formats.record import read_record
from gwm.inputs.kinds import Source
from gwm.masks import load_chunk
from gwm.masks import mask_rows as rows_of_masks
from gwm.media.frames import probed_frames
from gwm.resume.verify import verify
from gwm_model import Prediction, load_object_finder, save_segmenter
from gwm_model.detector.decoding.merging import HeadViews
from gwm_model.detector.interface import DecodingRequest
from gwm_model.detector.objects import Instance
from gwm_model.detector.settings import Calibration
from gwm_model.networks.segmenter import Segmenter
from tests.helpers.street import street
from tests.helpers.tiny_segmenter import tiny_segmenter

SIZE, NUM_FRAMES = (96, 144), 8
Segment = Callable[..., list[MaskRow]]


class PartlyHidden(Instance):
    """An object whose box reaches two pixels below its mask."""

    @property
    def box(self) -> tuple[int, int, int, int]:
        """Its edges."""
        return self.left, self.top, self.left + self.mask.shape[1], self.top + len(self.mask) + 2


def coloured_objects(output: Any, size_px: Any, image: Any, _: Any, **options: Any) -> Prediction:
    """Stands for a trained head's postprocessing: the red, green and blue pixels are objects, and no foreground."""
    nothing, within = np.zeros(size_px, np.bool_), options["within"]
    if output.raw_objects is None:
        return Prediction(nothing, 0.0)
    masks = (cv2.resize(image, size_px[::-1]) > 170).transpose(2, 0, 1) & (True if within is None else within)
    found = [Instance.of(mask, sure) for mask, sure in zip(masks, (0.9, 0.7, 0.5), strict=True) if mask.any()]
    kept = (each for each in found if each.confidence >= options["min_confidence"])
    return Prediction(
        nothing, 0.0, instances=[PartlyHidden(o.mask, o.left, o.top, o.confidence) for o in kept]
    )


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    save_segmenter(tiny_segmenter(), folder := tmp_path_factory.mktemp("head"))
    file = folder / "segmenter.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"class_name": "crate", "class_id": 0}))
    return folder


@pytest.fixture
def segment(model: Path, tmp_path: Path, without_ray: None, monkeypatch: pytest.MonkeyPatch) -> Segment:
    """Segments a video in which red moves, a small green rests beside it, and blue shows in one frame."""
    frames = np.full((NUM_FRAMES, *SIZE, 3), 60, np.uint8)
    for number, frame in enumerate(frames):
        frame[10:50, 10 + 2 * number : 60 + 2 * number, 0] = 255
    frames[:, 52:62, 40:50, 1] = frames[3, 60:80, 110:130, 2] = 255
    (tmp_path / "in").mkdir()
    write_video(tmp_path / "in/clip.mp4", frames)
    monkeypatch.setattr(rows_of_masks, "postprocess", coloured_objects)
    monkeypatch.setattr("gwm.extras.recordings.check.check_videos", lambda *_: None)

    def run(*words: str) -> list[MaskRow]:
        plain = "write_objects=true", "write_files=false", "report.num_samples=0", "tracking.uri=none"
        assert main(["segment", f"{tmp_path}/in", f"{tmp_path}/out", f"model={model}", *plain, *words]) == 0
        return mask_rows(pq.read_table(tmp_path / "out/shards").sort_by("frame_index"))

    return run


@pytest.mark.parametrize("tiles", [pytest.param(1, marks=pytest.mark.slow), 2])
def test_a_frame_gets_the_row_of_the_same_picture_as_a_still(
    segment: Segment, tmp_path: Path, tiles: int
) -> None:
    video = probed_frames(Source(url=f"{tmp_path}/in/clip.mp4", name="", kind="video"), DecodeLimits())
    cv2.imwrite(
        f"{tmp_path}/in/still.png", cv2.merge([*video.pick([3]).read(*SIZE, DecodeLimits())[0, ::-1]])
    )
    *frames, still = segment(f"tiles={tiles}", "min_confidence=0.4", "write_alpha=true")
    assert frames[3].object_ids == [1, 2, 0]
    as_still = replace(frames[3], source=still.source, key=still.key, frame_index=None, object_ids=[1, 2, 3])
    assert as_still == still
    assert still.object_confidences == [0.9, 0.7, 0.5]
    assert still.object_boxes[0] == pytest.approx([16, 10, 65, 51], abs=1)
    assert read_record(f"{tmp_path}/out").class_name == "crate"
    assert read_record(f"{tmp_path}/out").text("class_id") == "0"


def exported(folder: Path, name: str, *options: str) -> Path:
    assert main(["export", f"{folder}/out", f"{folder}/{name}", *options]) == 0
    return folder / name


def exported_rows(folder: Path, name: str, *options: str) -> list[dict[str, str]]:
    return list(csv.DictReader(exported(folder, name, *options).read_text().splitlines()))


def test_an_object_without_a_track_is_in_counts_and_labels_but_not_in_tracks(
    segment: Segment, tmp_path: Path
) -> None:
    frame = segment()[3]
    counts = [2, 2, 2, 3, 2, 2, 2, 2]
    assert [int(row["objects"]) for row in exported_rows(tmp_path, "counts.csv")] == counts
    annotations = json.loads(exported(tmp_path, "coco.json").read_text())["annotations"]
    assert len(annotations) == sum(counts)
    assert [found["score"] for found in annotations if "attributes" not in found] == [0.5]
    labels = sorted(exported(tmp_path, "yolo", "format=yolo_boxes").glob("labels/*.txt"))
    assert [len(file.read_text().splitlines()) for file in labels] == counts
    assert exported(tmp_path, "cvat.xml").read_text().count("<mask ") == sum(counts)
    assert draw_mask(np.zeros((*SIZE, 3), np.uint8), frame)[70, 120].all()

    assert [row["object_id"] for row in exported_rows(tmp_path, "tracks.csv")] == ["1", "2"] * NUM_FRAMES
    tracks = json.loads(exported(tmp_path, "vis.json", "format=youtube_vis").read_text())["annotations"]
    assert [[box[2] > 40 for box in track["bboxes"]] for track in tracks] == [[True] * 8, [False] * 8]


def test_other_track_options_change_only_the_ids(segment: Segment, tmp_path: Path, capsys: Any) -> None:
    first = segment("chunk_images=3")
    assert "fast_path=true" in capsys.readouterr().err
    assert first[3].object_ids == [1, 2, 0]
    assert segment("tracks.num_objects=1")[3] == replace(first[3], object_ids=[1, 0, 0])
    for file in (tmp_path / "out/tracks").glob("*.parquet"):
        file.unlink()
    assert segment("tracks.min_length_s=0", "tracks.num_objects=null")[3] == replace(
        first[3], object_ids=[1, 2, 3]
    )
    assert segment()[3].object_ids == [1, 2, 3]
    assert segment("tracks.min_length_s=0.1") == first
    assert verify(f"{tmp_path}/out") == []


def test_no_track_spans_a_cut_and_videos_csv_counts_them(segment: Segment, tmp_path: Path) -> None:
    frames = np.stack([street(0, seed=number // 4) for number in range(NUM_FRAMES)]) // 2
    frames[:4, ..., 1] += 40
    frames[4:, ..., 2] += 40
    frames[:, 10:20, 10:30, 0] = 255
    (tmp_path / "in/clip.mp4").unlink()
    write_video(tmp_path / "in/clip.mp4", frames)
    assert [row.object_ids for row in segment()] == [[1]] * 4 + [[2]] * 4
    (row,) = exported_rows(tmp_path, "videos.csv", "zones=0,0,80,50;100,0,150,50")
    assert (row["objects"], row["in_1"], row["in_2"]) == ("2", "2", "0")
    assert [row.object_ids for row in segment("tracks.num_objects=1")] == [[1]] * 8


def test_events_follow_the_tracks_in_the_region_of_interest(segment: Segment, tmp_path: Path) -> None:
    roi = "decode.roi=100,0,143,0,143,95,100,95"
    assert segment(roi)[3].object_ids == [0]
    assert not exported_rows(tmp_path, "events.csv", "events.min_length_s=0")
    segment(roi, "tracks.min_length_s=0")
    (event,) = exported_rows(tmp_path, "events.csv", "events.min_length_s=0")
    assert (event["first_frame"], event["last_frame"]) == ("3", "3")


def test_a_resting_object_keeps_its_track_and_its_mot_rows_while_the_head_misses_it(
    segment: Segment, tmp_path: Path
) -> None:
    frames = np.full((NUM_FRAMES, *SIZE, 3), 60, np.uint8)
    frames[[0, 1, 2, 6, 7], 10:30, 10:30, 0] = frames[3:6, 60:80, 110:130, 2] = 255
    write_video(tmp_path / "in/clip.mp4", frames)
    assert [row.object_ids for row in segment("tracks.min_length_s=0")] == [[1]] * 3 + [[2]] * 3 + [[1]] * 2
    assert main(["export", f"{tmp_path}/out", f"{tmp_path}/mot", "format=mot"]) == 0
    rows = np.loadtxt(tmp_path / "mot/clip.txt", delimiter=",")
    assert rows[rows[:, 1] == 1, 2:6] == pytest.approx(np.tile([11, 11, 20, 22], (NUM_FRAMES, 1)), abs=1)


def test_the_fast_path_divides_the_foreground_also_in_a_rerun(segment: Segment) -> None:
    rows = segment("fast_path=true")
    assert [(row.object_ids, row.object_confidences) for row in rows] == [([], None)] * NUM_FRAMES
    assert segment() == rows


@pytest.mark.slow
def test_a_crowd_is_tracked_and_drawn_and_every_run_says_that_it_reached_the_limit(
    segment: Segment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    crowd = [Instance(np.ones((2, 2), np.bool_), 3 * (n % 48), 3 * (n // 48), 0.5) for n in range(1100)]
    found = Prediction(np.zeros(SIZE, np.bool_), 0.0, instances=crowd)
    monkeypatch.setattr(rows_of_masks, "postprocess", lambda *_, **__: found)
    monkeypatch.setattr(rows_of_masks, "MAX_OBJECTS", len(crowd))
    for _ in range(2):
        rows = segment("write_files=true", "report.num_samples=2")
        said = capsys.readouterr()
        assert json.loads(said.out)["images_at_object_limit"] == NUM_FRAMES
        assert "the count of 8 images may be too low" in said.err
    assert all(
        (row.object_ids, row.object_boxes) == ([*range(1, 1101)], rows[0].object_boxes) for row in rows
    )
    assert [*(tmp_path / "out").rglob("clip*.mp4")]


def test_small_objects_get_tiles_unless_a_number_is_given(
    segment: Segment, model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    monkeypatch.setattr(Segmenter, "calibration", Calibration(tiles=2))
    config = SegmentConfig(
        images=f"{tmp_path}/in", output=f"{tmp_path}/out", model=str(model), write_objects=True
    )
    assert plan_segment(replace(config, tiles=1)).job.config.tiles == 1
    of_plain_masks = plan_segment(replace(config, write_objects=False)).job
    assert (of_plain_masks.config.tiles, of_plain_masks.values["frames_as_stills"]) == (2, True)
    segment("decode.stride=8")
    assert "its default is tiles=2" in capsys.readouterr().err
    monkeypatch.setattr(Segmenter, "calibration", Calibration())
    segment("decode.stride=8")
    assert read_record(config.output).number("tiles") == 2


@pytest.mark.usefixtures("segment")
def test_tiles_that_do_not_improve_the_mask_are_left_to_objects_unless_they_are_asked_for(
    model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Segmenter, "calibration", Calibration(tiles=2, tiles_improve_mask=False))
    config = SegmentConfig(images=f"{tmp_path}/in", output=f"{tmp_path}/out", model=str(model))
    of_plain_masks = plan_segment(config).job
    assert of_plain_masks.config.tiles == 1
    assert "frames_as_stills" not in of_plain_masks.values
    assert plan_segment(replace(config, write_objects=True)).job.config.tiles == 2
    finder = load_object_finder(model)
    image = np.zeros((*SIZE, 3), np.uint8)
    for with_instances in (True, False):
        (output,) = finder.with_options(with_instances=with_instances).predict([image])
        assert (output.tiles, output.adds_small_objects) == (2, not with_instances)


@pytest.mark.parametrize("name", ["model.onnx", "model.pt2"])
def test_a_graph_of_a_model_that_needs_tiles_is_exported_only_on_request(
    name: str, model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    monkeypatch.setattr(Segmenter, "calibration", Calibration(tiles=2))
    monkeypatch.setattr("gwm.commands.export.resolve_name", lambda _: lambda *_: b"graph")
    command = ["export", str(model), str(graph := tmp_path / name)]
    for options, message in (([], "add tiles=1"), (["tiles=2"], "tiles must be 1")):
        assert main([*command, *options]) != 0
        assert message in capsys.readouterr().err
        assert not graph.exists()
    assert main([*command, "tiles=1"]) == 0
    assert graph.read_bytes() == b"graph"


@pytest.mark.parametrize(("region", "tiles"), [("roi", 2), ("ignore", 1)])
def test_auto_chooses_the_tiles_for_the_objects_in_the_region_of_interest(
    segment: Segment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, region: str, tiles: int
) -> None:
    def decode(views: HeadViews, request: DecodingRequest) -> list[Instance]:
        """Stands for a crowd on the left, and objects on the right that only tiles show."""
        lefts = [*range(0, 80, 2)] + [*range(110, 126, 2)] * (views.tiled is not None)
        return [
            Instance(np.ones((2, 2), np.bool_), left, 40, 0.9) for left in lefts if request.within[40, left]
        ]

    monkeypatch.setattr(HeadViews, "decode", decode)
    write_video(tmp_path / "in/clip.mp4", np.zeros((2, 384, 576, 3), np.uint8))  # large enough for tiles
    segment("tiles=auto", f"decode.{region}=100,0,143,0,143,95,100,95", "decode.stride=8")
    assert (read_record(f"{tmp_path}/out").number("tiles") or 1) == tiles


def test_a_gpu_gets_large_tiled_shards_whose_large_images_are_compressed(
    segment: Segment, segment_stages: Any, model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cv2.imwrite(f"{tmp_path}/in/still.png", np.zeros((1200, 1300, 3), np.uint8))
    config = SegmentConfig(images=f"{tmp_path}/in", output=f"{tmp_path}/gpu", model=str(model), tiles=8)
    with monkeypatch.context() as patch:
        patch.setattr("gwm.engine.resources.usable_gpus", lambda: 1)
        assert plan_segment(replace(config, device="cpu")).job.config.chunk_images == 4
        assert 1_000_000 / plan_segment(config).job.config.chunk_images <= 10_000
        chunks = segment_stages.pass_on(config, load_chunk.LoadChunk)
    is_compressed = {unit.chunk.is_video: isinstance(unit.loaded.pictures[0], bytes) for unit in chunks}
    assert is_compressed == {False: True, True: False}  # the video's frames are small
    assert [len(row.object_ids) for row in segment("tiles=2", "decode.stride=2")] == [2, 2, 2, 2, 0]


def test_objects_that_an_earlier_version_kept_in_the_metadata_are_exported(
    segment: Segment, tmp_path: Path
) -> None:
    rows = segment()
    whole = [exported(tmp_path, name).read_text() for name in ("counts.csv", "tracks.csv")]
    annotations = json.loads(exported(tmp_path, "coco.json").read_text())["annotations"]
    output = Dataset.read(f"{tmp_path}/out", kind="masks")
    (entry,) = output.entries()
    brief = rows[3].objects.records[2]
    untracked = json.dumps({3: [[brief.confidence, brief.rle.decode(), brief.box.as_inclusive()]]})
    tracked = [row.with_confident_objects(0.6).objects for row in rows]
    table = with_objects(output.read_shard(entry.unit), tracked, output)
    output.write_shard(
        entry.unit, table.replace_schema_metadata({**table.schema.metadata, b"untracked_objects": untracked})
    )
    assert mask_rows(output.read_shard(entry.unit))[3].object_ids == [1, 2]

    assert [exported(tmp_path, name).read_text() for name in ("counts.csv", "tracks.csv")] == whole
    assert json.loads(exported(tmp_path, "coco.json").read_text())["annotations"] == annotations
