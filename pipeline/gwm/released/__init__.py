"""Released functions that no command uses any more. See `gwm_model/released/aliases.py`."""

from abc import ABC
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import fields, replace
from importlib import import_module
from typing import Any, cast

import cv2
import numpy as np
import numpy.typing as npt
import pyarrow.parquet as pq

from gwm.commands import segment
from gwm.commands.segment_plan import plan_segment
from gwm.common.local_ray import is_running
from gwm.common.placement import ClusterPlacement, StagePlacement
from gwm.config import AdaptConfig, DecodeLimits, PrepareConfig, SegmentConfig
from gwm.engine.executor import Executor, Stages, with_retries
from gwm.engine.job import Job
from gwm.engine.job_run import JobRun
from gwm.engine.planning import Plan, attempted, in_runs
from gwm.engine.progress import write_summary
from gwm.engine.resolve import with_original_decoding
from gwm.engine.run import SharedOptions, open_run, uses_ray
from gwm.engine.workload import Workload
from gwm.extras.recordings.students.job import StudentTraining
from gwm.extras.recordings.tracks.files import unite_by_track_id
from gwm.extras.render.cutouts import cut_out_pixels, read_with_mask
from gwm.formats.dataset import Dataset
from gwm.formats.flow_reader import steps_for
from gwm.formats.manifest import ShardEntry, entries_of, newest_rows
from gwm.formats.masks import MaskRow, decode_mask, encode_mask, mask_rows
from gwm.formats.model import Model, with_original_architecture, write_cached_logits
from gwm.formats.record import read_record
from gwm.formats.validation import read_validation
from gwm.inputs.image_files import image_bytes
from gwm.inputs.kinds import Source
from gwm.inputs.tables import read_rows
from gwm.io import storage
from gwm.masks import job as masks
from gwm.masks.chunks import (
    ChunkWithData,
    ImageChunk,
    LoadedChunk,
    LoadedImages,
    MaskedChunk,
    PredictedChunk,
    VideoChunk,
    rows_of,
)
from gwm.masks.job import with_fast_path, with_recorded_values
from gwm.masks.routing import ModelRoute
from gwm.media.images import decode_photograph
from gwm.resume.to_do import JobInputs
from gwm.resume.units import Settled, Unit
from gwm_model.config import ObjectiveConfig
from gwm_model.images import Image, decode_image, encode_downscaled
from gwm_model.postprocessing.components import separate_objects
from gwm_model.released.chunks import FORMER_DEFAULTS
from gwm_model.released.labels import spread_labels

faulty_devices = Counter[str]()
"""Shared by `run_stages` and `in_rounds`, as it was."""
UNNAMED_COLOURS = 2
"""FFmpeg's code for an unspecified colour matrix, AVCOL_SPC_UNSPECIFIED."""
MAX_INDEX = 255
"""An indexed PNG has no room for more objects."""


def run_stages(stages: Stages, units: Iterable[Any], placement: object = None) -> Iterator[Any]:
    """One round of the executor, on the Ray that runs, if any does."""
    yield from Executor(placement, is_running()).run_once(stages, units, faulty_devices)


def in_rounds(run: Callable[[], Iterable[Any]]) -> Iterator[Any]:
    """The executor's retries around rounds that the caller runs."""
    faulty_devices.clear()
    yield from with_retries(run, faulty_devices, ClusterPlacement().no_progress_timeout_s)


def patience_s() -> float:
    """How long a stage on Ray may hang; not positive where it may for ever."""
    return float(import_module("ray.data").DataContext.get_current().execution_no_progress_timeout_s)


class Run(JobRun):
    """A `JobRun` that makes its own executor; the length of `failures` is its failure limit."""

    def __init__(
        self, *, job: Job[Any], tracker: Any, failures: deque[bool] | None = None, **others: Any
    ) -> None:
        placement = job.config.placement
        if isinstance(placement, ClusterPlacement):
            placement = replace(placement, watched_units=(failures is not None and failures.maxlen) or 0)
        super().__init__(job=job, logger=tracker, executor=Executor(placement, is_running()), **others)


class Chunk(ABC):  # noqa: B024
    """The former class of all chunks at all stages: it builds today's type for the fields that it is given."""

    is_video = False

    def __new__(cls, *, loaded: Any = None, regions: Any = None, masks: Any = None, **given: Any) -> Any:
        """A chunk, wrapped with the data that it holds."""
        kind = VideoChunk if given.get("frame_index") else ImageChunk
        given = {"route": ModelRoute(), **FORMER_DEFAULTS, **given}
        chunk = kind(**{each.name: given[each.name] for each in fields(kind) if each.name in given})
        if masks is not None:
            return MaskedChunk(chunk, masks)
        if regions is not None:
            return PredictedChunk(chunk, loaded, regions)
        return chunk if loaded is None else LoadedChunk(chunk, loaded)


for _kind in (ImageChunk, VideoChunk, ChunkWithData):
    Chunk.register(_kind)


def images_of(chunk: Any) -> LoadedImages:
    """The images that `LoadChunk` has given a chunk."""
    if chunk.loaded is None:
        raise ValueError("a chunk must be loaded first")
    return cast("LoadedImages", chunk.loaded)


def chunk_masks(
    chunk: Any, loaded: LoadedImages, seen: Any, guides: Any, config: SegmentConfig
) -> list[MaskRow]:
    """The rows of a chunk's images in their order, with the error of each image that could not be read."""
    columns = import_module("gwm.masks.inference").object_masks(
        seen, loaded.readable(loaded.sizes_px), guides, config
    )
    return rows_of(getattr(chunk, "chunk", chunk), loaded, columns)


def can_start(at: ClusterPlacement) -> bool:
    """Whether a large job would run on Ray."""
    return uses_ray(Workload(), at)


def needs_no_ray(place: ClusterPlacement) -> bool:
    """Whether a small job would run in this process."""
    return not uses_ray(Workload.of(()), place)


def actor_pool(place: StagePlacement, *, is_shared: bool = True) -> dict[str, Any]:
    """Returns the keyword arguments of Dataset.map for a stage that holds a model."""
    from gwm.engine.pools import Pool  # it imports Ray

    return Pool.of(place, shares_gpus=is_shared).options()


def do_unit(self: Any, unit: object) -> object:
    """Runs a `DeviceWorker`'s stage on one unit of work."""
    (result,) = self.do_all([unit])
    return result


def is_little(sources: Iterable[Source], place: ClusterPlacement) -> bool:
    """Whether these are few, and would be done in this process."""
    return needs_no_ray(place) and Workload.of(sources).is_small()


def is_soon_done(job: Job[PrepareConfig] | Job[SegmentConfig], inputs: JobInputs) -> bool:
    """The same of what is left of a job."""
    return needs_no_ray(job.config.placement) and Workload.left_of(job, inputs).is_small()


@contextmanager
def start_run(
    job: Job[Any],
    *,
    unit: str,
    total: int | None = None,
    place: ClusterPlacement | None = None,
    is_little: bool = False,
) -> Iterator[JobRun]:
    """A `Run` of a single job."""
    options = replace(SharedOptions.of(job.config), cluster=place or ClusterPlacement())
    with (
        open_run(job, options, Workload(is_small=lambda: is_little)) as run,
        run.start(job, Workload(is_small=lambda: is_little or not place), unit=unit, total=total) as running,
    ):
        yield running


def planned(stage: str, video: Unit, plan: Callable[[], Plan[Any]], settled: Settled) -> Iterator[Any]:
    """`in_runs` for one video."""
    return in_runs(stage, video, [attempted(stage, video, plan)], settled)


def open_job(config: SegmentConfig, images: JobInputs) -> Job[SegmentConfig]:
    """The job of `gwm segment` with its model, which is learned here if there is none."""
    plan = plan_segment(config, images)
    if plan.learning is None:
        return plan.job
    with open_run(plan.job, plan.options, plan.workload) as run:
        return segment.obtain_model(run, plan, StudentTraining(run, config, images))[0]


def learned_model(config: SegmentConfig, images: JobInputs, *, has_served: bool) -> Model:  # noqa: ARG001
    """The model in the output's folder `model`, which is learned if it is not there."""
    return cast("Model", open_job(config if config.examples else replace(config, model=None), images).model)


def learn(config: AdaptConfig, sources: Iterable[Source] | None = None) -> tuple[dict[str, Any], Model]:
    """The summary of `gwm adapt`, and its model."""
    from gwm.extras.adapt import steps
    from gwm.extras.adapt.adapt import adapt
    from gwm.extras.adapt.plan import plan_learning

    plan = plan_learning(config, sources)
    if plan.is_finished:
        return adapt(config), Model.open(plan.job.output.url)
    with open_run(plan.job, SharedOptions.of(config, plan.job), plan.workload) as run:
        learned, summary = steps.learn(run, plan)
    if learned.logits and sources is not None:
        write_cached_logits(plan.job.output.url, learned.logits)
    return summary, cast("Model", learned.model)


def learn_from_videos(
    job: Job[AdaptConfig], objective: ObjectiveConfig, videos: Sequence[Source]
) -> tuple[Model, dict[str, float]]:
    """`learn_from_motion` in a `Run` of its own, which is not tracked."""
    from gwm.extras.adapt.motion import learn_from_motion

    untracked = replace(job, config=replace(job.config, tracking=replace(job.config.tracking, uri="none")))
    with open_run(untracked, SharedOptions.of(untracked.config), Workload.of(videos)) as run:
        return learn_from_motion(run, job, objective, videos)


def description(self: Dataset) -> Any:
    """The content of dataset.json."""
    return storage.read_json(storage.join(self.url, "dataset.json"))


def is_followed(chunk: Any, config: SegmentConfig) -> bool:
    """Whether the chunk's objects are numbered through a video."""
    return config.write_objects and chunk.is_video


def load_parts(self: Any, chunk: Any) -> Iterator[tuple[Any, LoadedImages]]:
    """The chunk with its images; released when a chunk could be a whole video."""
    yield chunk, self.load(chunk)


def read_cutout(mask: MaskRow, url: str, limits: DecodeLimits) -> Image:
    """The object of a photograph on a transparent background, in 8 bits; UnitError as `read_with_mask`."""
    original, pixels = read_with_mask(mask, url, limits)
    found: Image = cut_out_pixels(replace(original, deep=None), pixels)
    return found


def around_object(found: Image) -> Image:
    """The part of a cut-out in which there is something to see; all of one that is empty."""
    left, top, width, height = cv2.boundingRect(found[..., 3])
    return found[top : top + height, left : left + width] if width else found


def read_list(url: str, limits: DecodeLimits) -> Iterator[str]:
    """The entries of `read_rows`, without repetitions."""
    yield from dict.fromkeys(entry for entry, _ in read_rows(url, limits))


class ImageObjects:
    """The separate objects of single images."""

    def __init__(self) -> None:
        self._columns: list[dict[str, Any]] = []

    def add(self, frame: object, features: object, mask: Any) -> None:  # noqa: ARG002
        """Takes the next image; only its mask counts."""
        rles = [*map(encode_mask, separate_objects(mask))]
        self._columns.append({"object_ids": [*range(1, len(rles) + 1)], "objects_rle": rles})

    def columns(self) -> Iterator[dict[str, Any]]:
        """The object columns of each image, in order."""
        yield from self._columns


class VideoObjects:
    """The separate objects of one video, kept as run lengths until its end, when their numbers are known."""

    def __init__(self) -> None:
        from gwm_model.flow.estimator import load_flow_estimator
        from gwm_model.released.tracking import ObjectTracker

        self._tracker = ObjectTracker(load_flow_estimator("dis"))
        self._frames: list[tuple[dict[int, bytes], Sequence[int]]] = []

    def add(self, frame: Any, features: Any, mask: Any) -> None:
        """Takes the next frame [3, h, w], its features [C, i, j] and its mask at the source's size [H, W]."""
        covered = cv2.resize(mask * np.uint8(255), frame.shape[:0:-1], interpolation=cv2.INTER_AREA)
        labels = spread_labels(self._tracker.step(frame, covered > 127, features), mask)
        rles = {label: encode_mask(labels == label) for label in np.unique(labels[mask]).tolist() if label}
        self._frames.append((rles, mask.shape))

    def columns(self) -> Iterator[dict[str, Any]]:
        """The object columns of each frame, in order, once the last frame was added."""
        numbers = self._tracker.numbers()
        for rles, size in self._frames:
            objects = unite_by_track_id(((numbers[label], rle) for label, rle in rles.items()), size)
            yield {"object_ids": [*objects], "objects_rle": [*objects.values()]}


def finished(job: Job[Any], counts: Any, state: Any, seconds: float, backbone: Any) -> dict[str, Any]:
    """Writes and returns the summary of a training, without its comparison with the built-in model."""
    return write_summary(
        job,
        counts=counts,
        seconds={"total": seconds},
        steps=job.config.num_steps,
        loss=state.history[-1].get("loss") if state.history else None,
        bad_batches=state.bad_batches,
        fallbacks=state.fallbacks,
        backbone=backbone,
        **read_validation(job.output.url),
    )


def resolve(command: str, config: Any, contents: Any = None, **options: Any) -> Job[Any]:
    """The former `resolve`, which also had the special cases of each command."""
    from gwm.engine.resolve import check_job_precision
    from gwm.engine.resolve import resolve as resolve_job

    existing = read_record(config.output)
    if hasattr(config, "segmenter"):
        segmenter = with_original_architecture(config.segmenter, existing)
        if (
            command == "train"
            and segmenter.architecture == "auto"
            and not config.objective.suits_residual_head
        ):
            segmenter = replace(segmenter, architecture="maskformer")
        config = replace(config, segmenter=segmenter)
    if command == "segment":
        config = with_fast_path(config, existing)
    job: Job[Any] = resolve_job(command, config, existing, contents, **options)
    if command in ("adapt", "segment", "evaluate"):
        check_job_precision(job)
    if command == "segment":
        return with_recorded_values(job, existing)
    return job.without({"prepare": "max_frames", "adapt": "precision"}.get(command, ""))


def with_value_range(config: Any, sources: Iterable[Source]) -> Any:
    """The config with the values that are black and white in inputs with more than 8 bits."""
    return with_original_decoding(config, sources, read_record(config.output))


def open_training_job(config: Any, *, has_network: bool) -> Job[Any]:
    """`training_job`, for which it reads the output's dataset.json."""
    from gwm.training.job import training_job

    return training_job(config, read_record(config.output), has_network=has_network)


def stages_of(job: Job[SegmentConfig]) -> list[Any]:
    """The stages of the masks job, with all files that the config asks for."""
    return masks.stages_of(job, None, segment.file_writers(job))


def write_lost_files(job: Job[SegmentConfig], images: JobInputs) -> None:
    """Writes all missing files that the config asks for."""
    masks.write_lost_files(job, images, segment.file_writers(job), Executor())


def read_masks(shard_url: str) -> Iterator[list[MaskRow]]:
    """The rows of a mask shard."""
    with storage.open_read(shard_url) as file:
        yield mask_rows(pq.read_table(file))


def indexed_objects(row: MaskRow) -> npt.NDArray[np.uint8]:
    """The number of the object at each pixel [H, W], 0 for none; objects above 255 are left out."""
    size = (row.height_px or 0, row.width_px or 0)
    numbers = np.zeros(size, np.uint8)
    for number, rle in zip(row.object_ids or (), row.objects_rle or (), strict=True):
        if number <= MAX_INDEX:
            numbers[decode_mask(rle, *size)] = number
    return numbers


def by_size(url: str) -> dict[tuple[str, int], ShardEntry]:
    """All that the manifest knows, by unit and size: a shard that was written anew is another one."""
    return {(entry.unit, entry.num_bytes): entry for entry in read_parts(url)}


def read_parts(url: str) -> list[ShardEntry]:
    """The rows of all parts, the oldest first; a damaged part counts as missing."""
    return [entry for batch in reversed([*newest_rows(url)]) for entry in entries_of(batch)]


def read_image_and_downscaled(url: str) -> tuple[Image, bytes]:
    """A single image at full size and downscaled, from one reading of its file."""
    return decode_image_and_downscaled(url, image_bytes(url))


def decode_image_and_downscaled(name: str, encoded: bytes) -> tuple[Image, bytes]:
    """Decodes a single image to its full size, and downscaled as a JPEG."""
    image = decode_photograph(name, encoded, is_single=True)
    return image, encode_downscaled(image)


def with_downscaled(image: Any) -> tuple[Image, Image]:
    """Returns the pixels of any image that `gwm.load` takes, at full size and downscaled."""
    pixels = import_module("gwm.extras.serve.finder").pixels_of(image)
    return pixels, decode_image(encode_downscaled(pixels))


def steps_needed(self: Any) -> int:
    """The default number of steps of MaskFormer and the U-Net on a flow dataset."""
    return steps_for(self.num_frames)
