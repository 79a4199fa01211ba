"""Checks the config of `gwm segment`, and decides what the command will do, before anything is trained or written."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cache, cached_property
from typing import TYPE_CHECKING

from gwm.adaptation.examples.files import OF_OBJECTS, read_examples
from gwm.adaptation.layout import ADAPTATION
from gwm.adaptation.own_model import check_examples, check_learned, decided_by_learning, learning_plan
from gwm.common.console import say
from gwm.common.errors import GwmError
from gwm.common.fingerprint import Scalar
from gwm.config import SegmentConfig
from gwm.engine.job import Job
from gwm.engine.resources import with_devices
from gwm.engine.run import SharedOptions
from gwm.engine.workload import Workload
from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.job_states import recorded_states
from gwm.formats.model import Model, check_finder, check_refinement, merger_sha256
from gwm.formats.model_folder import has_model
from gwm.formats.record import MERGER_KEY, read_record
from gwm.formats.side_files import SIDE_FILES, STUDENTS
from gwm.io import storage
from gwm.masks.auto_tiles import with_chosen_tiles
from gwm.masks.job import begins_with_video, masks_job, own_model
from gwm.masks.users_files import check_files_of_inputs
from gwm.resume.to_do import JobInputs
from gwm.resume.videos import videos_of
from gwm.roi import RegionsOfInterest
from gwm.tracking.registered_model import model_folder
from gwm_model.config import MIN_CONFIDENCE

if TYPE_CHECKING:
    from gwm.adaptation.plan import LearningPlan

DEFAULT_CHUNK_IMAGES = SegmentConfig(images="", output="").chunk_images
MANY_IMAGES = 20_000
"""A job whose inputs begin with so many still images gets large chunks."""
LARGE_CHUNK_IMAGES = 256
"""The images of a large chunk, which saves the driver's overhead; also the most tiles of a chunk on a CPU."""
TILED_CHUNK_IMAGES_ON_GPU = 128
"""The images of a chunk with tiles on a GPU, which needs only seconds for them."""
MAX_CHUNK_PIXELS = 2**26
"""The most pixels of a chunk's images at the scale that their model chooses, so that they fit into memory."""
FIRST_INPUTS = 4096
"""The videos among so many inputs get their per-camera networks before the command trains its own model."""


@dataclass(frozen=True, kw_only=True)
class SegmentPlan:
    """The checked config, inputs and jobs of one `gwm segment` command, including any training that comes first."""

    config: SegmentConfig
    """The config as the user gave it, before the job resolves its defaults."""
    inputs: JobInputs
    job: Job[SegmentConfig]
    """The masks job. It has no model yet if `learning` is set, that is, if one must be trained first."""
    learning: "LearningPlan | None" = None
    contents: Mapping[str, Scalar]
    """Values besides the config and the model that determine the masks; see `masks_job`."""
    kept_types: list[tuple[str, str]]
    """The names and types of the input columns that are copied to the masks' rows (`keep_columns`)."""
    roi: RegionsOfInterest

    @property
    def options(self) -> SharedOptions:
        """The options that all of the command's jobs share."""
        return SharedOptions.of(self.config, self.learning.job if self.learning else None)

    @cached_property
    def workload(self) -> Workload:
        """The remaining work: the masks and tracks that the output still lacks."""
        masks = Workload.left_of(self.job, self.inputs)
        return replace(masks, is_small=cache(lambda: masks.is_small() and self._is_tracking_small()))

    def _is_tracking_small(self) -> bool:
        """Returns whether few of the videos that have their masks are still to be tracked."""
        output = Dataset.found(self.config.output) if self.config.write_objects else None
        if output is None or not (videos := list(videos_of(self.inputs, output))):
            return True
        from gwm.extras.recordings.tracks.job import are_few_undetected  # photographs need none of it

        return are_few_undetected(output, self.config.tracks, videos)


def plan_segment(config: SegmentConfig, inputs: JobInputs | None = None) -> SegmentPlan:
    """Validates the config and the inputs, and returns the plan. Raises GwmError if the command cannot work."""
    inputs = JobInputs(config) if inputs is None else inputs
    next(iter(inputs), None)  # raises if the path is mistyped
    check_refinement(config.refine)
    kept_types = inputs.kept_types()
    roi = RegionsOfInterest.given(config.decode)
    roi.check(inputs.of_all_parts(), config.decode, config.output)
    existing = Dataset.found(config.output)
    has_begun = existing is None and any(job.has_begun for job in recorded_states(config.output))
    if existing is None:
        ownership.check_output(config.output, SIDE_FILES, has_begun=has_begun)
    if config.makes_model:
        ownership.check_output(own_model(config), ADAPTATION, has_begun=has_begun)
    examples_sha256 = read_examples(config).digest
    _check_examples_apply(config, inputs, existing, examples_sha256)
    contents = _identifying_values(config, inputs, existing, examples_sha256)
    model = _existing_model(config, inputs, has_served=existing is not None)
    job = job_with_model(config, inputs, model, contents)
    undecided = () if model else decided_by_learning(job, existing)
    job.check_output(inputs.root, unknown=undecided)
    check_files_of_inputs(job, inputs)
    learning = None if model else learning_plan(config, inputs, needs_flow="direct" not in contents)
    initial_model = learning.job.model if learning else model
    if config.write_embeddings and existing is None and initial_model is not None:
        _check_model_has_backbone(config, initial_model)
    check_finder(config, merges=lambda: initial_model is not None and initial_model.needs_anchors)
    if model and (sha256 := merger_sha256(config.merge, model)):
        job = job.with_weights(MERGER_KEY, sha256)
        job.check_output(inputs.root)
    return SegmentPlan(
        config=config,
        inputs=inputs,
        job=job,
        learning=learning,
        contents=contents,
        kept_types=kept_types,
        roi=roi,
    )


def job_with_model(
    config: SegmentConfig, inputs: JobInputs, model: Model | None, contents: Mapping[str, Scalar]
) -> Job[SegmentConfig]:
    """Returns the masks job with the options that depend on its model. A command that trains one calls it again."""
    existing = read_record(config.output)
    if existing is None:
        # A model that is yet to be trained gets an instance head from examples of separate objects.
        has_head = (
            model.finds_instances if model else _are_examples_of_objects(contents.get("examples_sha256"))
        )
        _check_model_has_scores(config, model, has_head=has_head)
    if model and not model.capabilities.has_video_mode and not config.allows_head_on_frames:
        option = "fast_path" if config.fast_path else "refine.use_flow"
        raise GwmError(
            f"model={config.model} is {model.capabilities.name}, which looks at every frame: leave {option} out."
        )
    config = with_chosen_tiles(config, model, existing, inputs)
    config = with_chunk_size(config, inputs, model)
    inputs.config = config
    return masks_job(config, inputs, model, contents)


def _are_examples_of_objects(examples_digest: object) -> bool:
    """Returns whether the examples with this digest, if any, mark separate objects rather than a foreground."""
    return str(examples_digest).startswith(OF_OBJECTS)


def _check_model_has_scores(config: SegmentConfig, model: Model | None, *, has_head: bool) -> None:
    """Raises GwmError if a threshold is set for a score that the model does not give."""
    advice = "use a model that this version of gwm train has trained with the default architecture"
    if config.min_object_score is not None and model and not model.predictor.has_object_score:
        raise GwmError(
            f"min_object_score needs a model with an object_score, and model={config.model} has none: {advice}."
        )
    if config.min_confidence != MIN_CONFIDENCE and not has_head:
        raise GwmError(
            f"min_confidence needs a model with an instance head: {advice}, or leave the option out."
        )


def _check_model_has_backbone(config: SegmentConfig, model: Model) -> None:
    """Raises GwmError if the model computes no features from which embeddings could be pooled."""
    if not model.predictor.has_backbone:
        raise GwmError(
            f"write_embeddings=true needs a model with DINO features, and model={config.model} has none: use "
            "model=builtin or a model that gwm train has trained with the default architecture."
        )


def with_chunk_size(config: SegmentConfig, inputs: JobInputs, model: Model | None = None) -> SegmentConfig:
    """Adjusts the default chunk size to the job.

    It rises for a large set of images, because the driver's overhead is per chunk. It falls for many tiles, so that a
    chunk on a CPU still takes minutes and not an hour; a GPU needs only seconds for a large one. It also falls where
    a model chooses a scale so large that a chunk of its images would not fit into memory.
    """
    if config.chunk_images != DEFAULT_CHUNK_IMAGES:
        return config
    tiles = int(config.tiles or 1)
    if model and model.capabilities.own_downscaler:
        side_px = model.downscaler(config.refine, tiles).side_px
        num_fitting = MAX_CHUNK_PIXELS // side_px**2
        if num_fitting < LARGE_CHUNK_IMAGES:
            return replace(config, chunk_images=max(1, min(num_fitting, DEFAULT_CHUNK_IMAGES)))
    elif tiles > 1:
        if with_devices(config).placement.segment_images.num_gpus:
            return replace(config, chunk_images=TILED_CHUNK_IMAGES_ON_GPU)
        return replace(config, chunk_images=min(DEFAULT_CHUNK_IMAGES, LARGE_CHUNK_IMAGES // tiles**2))
    if existing := inputs.output:
        is_large = existing.record.number("chunk_images") == LARGE_CHUNK_IMAGES
    else:
        is_large = inputs.begins_with_images(MANY_IMAGES)
    return replace(config, chunk_images=LARGE_CHUNK_IMAGES) if is_large else config


def _check_examples_apply(
    config: SegmentConfig, inputs: JobInputs, existing: Dataset | None, examples_sha256: str | None
) -> None:
    """Raises GwmError if an earlier run learned from other examples; warns if they cannot affect the videos."""
    if config.makes_model:
        check_examples(config, existing or Dataset.found(own_model(config)), examples_sha256)
    has_objects = _are_examples_of_objects(examples_sha256)
    if has_objects and not config.allows_head_on_frames and begins_with_video(inputs):
        option = "fast_path=true" if config.fast_path else "refine.use_flow=true"
        say(
            f"gwm: warning: examples= has no effect on videos, because with {option} their objects are parts of the "
            "foreground mask: leave that option out."
        )


def _identifying_values(
    config: SegmentConfig, inputs: JobInputs, existing: Dataset | None, examples_sha256: str | None
) -> dict[str, Scalar]:
    """Returns extra values that identify the result: the examples' hash, and `direct` if it trains per camera."""
    contents: dict[str, Scalar] = {}
    if config.examples is not None:
        contents["examples_sha256"] = examples_sha256
    is_per_camera = existing.record.number("direct") if existing else _trains_per_camera(config, inputs)
    if is_per_camera:
        contents["direct"] = True
    return contents


def _trains_per_camera(config: SegmentConfig, inputs: JobInputs) -> bool:
    """Returns whether a new output gets per-camera networks that are trained on motion.

    It gets none if a model or examples are given, or if its own model's training has begun on videos without them.
    """
    is_fast_by_default = not (config.cutouts or config.needs_full_model)
    wants_fast_path = is_fast_by_default if config.fast_path is None else config.fast_path
    if not wants_fast_path or config.model or config.examples:
        return False
    if not Dataset.found(own_model(config)) or storage.list_folder(storage.join(config.output, STUDENTS)):
        return True
    return not inputs.new_videos(None, FIRST_INPUTS)


def _existing_model(config: SegmentConfig, inputs: JobInputs, *, has_served: bool) -> Model | None:
    """Returns the given model, or the one that an earlier run trained; None if it has yet to be trained."""
    if config.makes_model:
        url = own_model(config)
        if not has_model(url):
            return None
        check_learned(config, inputs)
    else:
        url = model_folder(str(config.model), config.tracking, config.output)
    return Model.open(url, config.input_scales, has_served=has_served)
