"""Plans an evaluation: the frames to score in each sequence, their ground truth, and their masks or images."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import compress
from typing import Any

from gwm.common.console import say
from gwm.common.errors import GwmError, UnitError, as_gwm_error
from gwm.common.fingerprint import digest
from gwm.config import DecodeLimits, EvaluateConfig
from gwm.engine.job import Job
from gwm.engine.resolve import check_job_precision, resolve
from gwm.extras.evaluate.layouts import AnnotatedSequence, GroundTruth, official_positions, paper_positions
from gwm.extras.evaluate.metrics import Scores
from gwm.extras.evaluate.predictions import Place, Predictions
from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import unit_of
from gwm.formats.model import Model, check_finder, refinement_for
from gwm.formats.names import sequence_name
from gwm.inputs.kinds import Source
from gwm.inputs.sources import find_images
from gwm.inputs.tables import read_columns
from gwm.labels.truth.pairing import find_image_files
from gwm.labels.truth.pictures import image_at
from gwm.media.frames import FrameList, probed_frames
from gwm.report.page import Sample
from gwm.resume.input_changes import find_changes, without_log_messages
from gwm.tracking.registered_model import model_folder

MODEL_PROTOCOLS = ("label_free", "paper", "oracle")
PROTOCOLS = ("official", *MODEL_PROTOCOLS)
IMAGES_AT_ONCE = 64
"""Single images are scored this many at a time."""
PER_FRAME = ("frame_index", "names", "truth_urls", "in_official", "in_paper", "masks")

FindFrames = Callable[[AnnotatedSequence], FrameList]

LAYOUT = ownership.Layout(files=("scores.parquet",))
"""The files in the output of `gwm evaluate`."""


def check_inputs(config: EvaluateConfig) -> None:
    """Raises GwmError for an unknown protocol, for conflicting options, or without exactly one of masks and model."""
    if config.protocol not in PROTOCOLS:
        raise GwmError(f"protocol={config.protocol} is not known: it is one of {', '.join(PROTOCOLS)}.")
    if (config.masks is None) == (config.model is None):
        raise GwmError("Give either masks= (shards, a folder or a zip of PNGs) or model= to score.")
    if config.masks is not None and config.protocol in ("paper", "oracle"):
        raise GwmError(
            f"protocol={config.protocol} chooses among the K regions of a model, but gwm found none in "
            f"{config.masks}: give model=, with the output of gwm train."
        )
    if config.model is not None and config.protocol == "official":
        raise GwmError("protocol=official scores given masks: give masks=, or use protocol=label_free.")
    if config.model is None and (config.images or config.flow):
        raise GwmError("images= and flow= name the frames that model= segments: give model= too.")
    if config.model is None and (config.tiles or 1) > 1:
        raise GwmError("tiles= changes how model= segments the images: give model= instead of masks=.")
    if config.refine.use_flow and not (config.model and config.flow):
        raise GwmError(
            "refine.use_flow=true refines a model's masks with optical flow: give both model= and flow=."
        )
    if config.images and config.flow and not config.refine.use_flow:
        raise GwmError("Give either images= or flow= as the frames to segment, not both.")


def evaluation_job(
    config: EvaluateConfig,
    images: Iterable[Source],
    sequences: Iterable[str] = (),
    *,
    with_objects: bool = False,
) -> Job[EvaluateConfig]:
    """Resolves the evaluation job, with its model if it scores one. `images` are the files that the model will read.

    Another model or other `sequences` change the job's fingerprint, and so start a new MLflow run. The earlier run
    would keep its model and the scores of sequences that are gone, since MLflow deletes neither.
    """
    model = None
    if config.model is not None:
        folder = model_folder(config.model, config.tracking, config.output)
        model = Model.open(folder, config.input_scales)
        check_finder(config, merges=lambda: model is not None and model.needs_anchors)
        refine = replace(config.refine, method=refinement_for(folder, config.refine).method)
        tiles = config.tiles or model.predictor.calibration.default_tiles(with_objects=with_objects)
        if tiles > (config.tiles or 1):
            say(f"gwm: this model has learned small objects, so it is scored with tiles={tiles}.")
        config = replace(config, model=folder, refine=refine, tiles=tiles)
    contents = {
        "model_sha256": model.sha256 if model else None,
        "sequences": digest(dict.fromkeys(sequences)),
    }
    job = resolve(
        "evaluate",
        replace(config, tiles=config.tiles or 1),
        None,
        contents,
        layout=LAYOUT,
        model=model,
        has_network=model is not None,
        sources=images if model else (),
    )
    check_job_precision(job)
    return job


@dataclass(frozen=True, slots=True, kw_only=True)
class FramesToScore:
    """A unit of scoring work: frames of one sequence, or up to 64 single images, with their ground truth."""

    sequence: str
    is_video: bool
    frame_index: Sequence[int]
    names: Sequence[str]
    truth_urls: Sequence[str]
    in_official: Sequence[bool]
    """Whether the official protocol counts each frame."""
    in_paper: Sequence[bool]
    images: FrameList
    """All images of the sequence. `frame_index` holds positions in this list."""
    masks: Sequence[Place | None] = ()
    """The locations of the masks to score, with None for a missing one. It is empty if a model predicts them."""

    @property
    def titles(self) -> list[str]:
        """What messages call each frame."""
        return [f"{self.sequence}/{name}" if self.is_video else name for name in self.names]

    def part(self, first: int, stop: int) -> "FramesToScore":
        """Returns a copy with only the frames in the slice `first:stop`."""
        return replace(self, **{name: getattr(self, name)[first:stop] for name in PER_FRAME})

    def where(self, is_taken: Sequence[bool]) -> "FramesToScore":
        """Returns a copy with only the frames for which `is_taken` is true."""
        taken: dict[str, Any] = {name: [*compress(getattr(self, name), is_taken)] for name in PER_FRAME}
        return replace(self, **taken)


@dataclass(frozen=True, slots=True, kw_only=True)
class ScoredFrames:
    """The scores and report samples of the frames in one `FramesToScore`."""

    frames: FramesToScore
    scores: Sequence[Scores]
    """The scores of each frame."""
    samples: Sequence[Sample | None]
    """The report sample of each frame, or None for a frame that the report will not show."""
    num_resized: int = 0
    """The number of masks whose size differs from that of their ground truth."""


def plan_scores(
    config: EvaluateConfig, truth: GroundTruth, predictions: Predictions | None
) -> list[FramesToScore]:
    """Returns the units of scoring work: one for each video, or one for every 64 single images.

    The frames that the job of the masks skipped on purpose are left out. Raises GwmError if a frame is missing.
    """
    find = _frame_finder(config, truth)
    planned: list[FramesToScore] = []
    for sequence in truth.sequences:
        official = {*official_positions(truth.dataset, sequence)}
        paper = {*paper_positions(truth.dataset, sequence)}
        places: dict[int, Place | None] = {}
        if predictions is None:
            images, positions = find(sequence), sorted(official | paper)
            if len(images) != len(sequence.frame_names):
                counts = f"{len(images)} frames to segment, but {len(sequence.frame_names)} in {config.data}"
                raise GwmError(f"{sequence.name} has {counts}.")
        else:
            places = _places(predictions, sequence, sorted(official))
            images, positions = _layout_frames(sequence), [*places]
        frames = FramesToScore(
            sequence=sequence.name,
            is_video=sequence.is_video,
            frame_index=positions,
            names=[sequence.frame_names[position] for position in positions],
            truth_urls=[sequence.annotation_urls[position] for position in positions],
            in_official=[position in official for position in positions],
            in_paper=[position in paper for position in positions],
            images=images,
            masks=[*places.values()] if predictions else (),
        )
        size = max(1, len(positions)) if sequence.is_video else IMAGES_AT_ONCE
        planned += [frames.part(first, first + size) for first in range(0, len(positions), size)]
    if not count_official(truth):
        raise GwmError(
            f"{config.data} has no frame to score: the layout of DAVIS leaves out the first and the last of each video."
        )
    return planned


def count_official(truth: GroundTruth) -> int:
    """Returns the number of frames that the data set's official protocol scores."""
    return sum(len(official_positions(truth.dataset, sequence)) for sequence in truth.sequences)


def _places(
    predictions: Predictions, sequence: AnnotatedSequence, positions: Sequence[int]
) -> dict[int, Place | None]:
    """Returns the location of each frame's mask by its position, without the frames that were skipped on purpose."""
    if sequence.is_video:
        return predictions.find_frames(sequence, positions)
    paired = predictions.find_images([(sequence.frame_urls[at], sequence.frame_urls[at]) for at in positions])
    found = zip(positions, paired.places, paired.pictures, strict=True)
    return {position: place for position, place, picture in found if not predictions.skips(picture)}


def image_files(planned: Sequence[FramesToScore]) -> Iterator[Source]:
    """Yields the stills and first frames that set the value range of high-bit-depth images, as in `gwm segment`."""
    for frames in planned:
        if frames.images.kind == "files":
            for url in frames.images.pick([0] if frames.is_video else frames.frame_index).urls:
                yield image_at(url)


def _frame_finder(config: EvaluateConfig, truth: GroundTruth) -> FindFrames:
    if config.flow is not None and not config.refine.use_flow:
        return _stored_frames(config.flow, config.decode)
    if config.images is not None:
        return _given_frames(config.images, config.decode, is_video=truth.layout.is_video)
    return _layout_frames


def _layout_frames(sequence: AnnotatedSequence) -> FrameList:
    return FrameList(kind="files", urls=sequence.frame_urls)


def _given_frames(spec: str, limits: DecodeLimits, *, is_video: bool) -> FindFrames:
    """Returns a function that finds a sequence's frames among the inputs of `images=`.

    Videos and folders of frames are matched by their base name, and single images by their paths.
    """
    with without_log_messages():
        found = [*find_images(spec, frames=None if is_video else False, limits=limits)]

    def find(sequence: AnnotatedSequence) -> FrameList:
        if not sequence.is_video:
            if not all(urls := find_image_files(sequence.frame_urls, found, limits)):
                raise GwmError(f"images={spec} holds no {sequence.frame_names[urls.index('')]}.")
            return FrameList(kind="files", urls=tuple(urls))
        videos = [each for each in found if sequence_name(each.name) == sequence.name]
        if len(videos) != 1:
            several = " and ".join(each.name for each in videos[:2])
            raise GwmError(f"images={spec} holds {f'both {several} as' if videos else 'no'} {sequence.name}.")
        with as_gwm_error(UnitError):
            return probed_frames(videos[0], limits)

    return find


def _stored_frames(url: str, limits: DecodeLimits) -> FindFrames:
    """Returns a function that finds a sequence's frames in a flow dataset, by the video's base name."""
    videos: dict[str, dict[int, tuple[str, int]]] = {}  # shard and row of each frame
    flow = Dataset.read(url, kind="flow")
    changes = find_changes(flow, None, limits)
    if sentence := changes.sentence("replaced", "so the stored frames are out of date"):
        raise GwmError(sentence)
    for shard in flow.shards():
        columns = read_columns(shard, ("video", "frame_index"), limits)
        for row, (video, frame_index) in enumerate(zip(*columns.values(), strict=True)):
            if changes.of(unit_of(shard), video) != "moved":
                videos.setdefault(sequence_name(video), {})[frame_index] = (shard, row)

    def find(sequence: AnnotatedSequence) -> FrameList:
        frames = videos.get(sequence.name, {})
        if not frames or sorted(frames) != list(range(len(frames))):
            raise GwmError(f"flow={url} does not hold all frames of {sequence.name}.")
        shards, rows = zip(*(frames[number] for number in range(len(frames))), strict=True)
        return FrameList(kind="flow", urls=shards, numbers=rows)

    return find
