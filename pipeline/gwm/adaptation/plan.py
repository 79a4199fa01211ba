"""Plans `gwm adapt`: chooses and checks the starting model and the training inputs before anything is written."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import chain, filterfalse, islice

from gwm.adaptation.examples.files import ExampleLabels, read_examples
from gwm.adaptation.examples.fitting import BoxedExamples, read_boxed_examples
from gwm.adaptation.examples.images import ExampleSearch, InputSearch, read_example
from gwm.adaptation.examples.probe import Example
from gwm.adaptation.layout import ADAPTATION
from gwm.common.console import counted, say_once
from gwm.common.errors import GwmError, as_gwm_error
from gwm.common.fingerprint import NEUTRAL, flatten
from gwm.common.torch_setup import flush_denormals
from gwm.config import AdaptConfig, DistillConfig, EstimateFlowConfig
from gwm.engine.job import Job
from gwm.engine.resolve import check_job_precision, resolve, with_backbone
from gwm.engine.resources import flow_network, num_cpus_at, torch_device
from gwm.engine.workload import Workload
from gwm.flow.estimate_flow import load_estimator
from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.model import (
    Model,
    builtin_segmenter,
    check_precision,
    fresh_segmenter,
)
from gwm.formats.model_folder import has_model
from gwm.formats.record import DatasetRecord, read_record
from gwm.inputs.file_kinds import READ_AT_ONCE
from gwm.inputs.kinds import Source
from gwm.inputs.recordings import recording_of
from gwm.inputs.repeats import is_repeat
from gwm.inputs.sources import Spread, find_images, unpacked
from gwm.io import storage
from gwm.labels.truth.pictures import Picture
from gwm.resume.moves import change_since_training, follow_inputs, listing_digest, stamps_digest
from gwm.roi import RegionsOfInterest
from gwm.tracking.registered_model import model_folder
from gwm.training.recipe import as_recorded
from gwm_model.config import ObjectiveConfig
from gwm_model.images import anchor_positions

ARCHIVES_OPENED = 32
"""The number of archives that are sampled for training. If there are fewer, more members of each are looked at."""
CLIP_FRAMES = 16
"""The number of frames in one clip of a video."""
SECONDS_ON_CPU = (0.9, 2.0, 0.3)
SECONDS_ON_GPU = (0.05, 0.05, 0.05)
"""The seconds per photograph, per video frame with its flow by raft_small, and per training step.

SECONDS_ON_CPU has the same order. Both are used only to forecast the training time.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class LearningPlan:
    """A training job and the inputs that were chosen for it. The job's `model` is the one that training starts from."""

    job: Job[AdaptConfig]
    objective: ObjectiveConfig
    """The objective that the given model was trained with."""
    photographs: Sequence[Source] = ()
    videos: Sequence[Source] = ()
    examples: Mapping[Picture, Example] = field(default_factory=dict)
    boxes: BoxedExamples | None = None
    is_finished: bool = False
    """Whether an earlier run has finished the model. In that case no inputs are chosen."""
    listing: str = ""
    stamps: str = ""
    """A hash of the input files' versions. `listing` hashes their names and sizes, both as in `DatasetRecord`."""

    @property
    def only_fits_examples(self) -> bool:
        """Whether a given or the built-in model is only fitted to examples, with no unsupervised training first."""
        return self.boxes is not None or (bool(self.examples) and self.job.model is not None)

    @property
    def workload(self) -> Workload:
        """The workload of all the plan's steps."""
        return Workload.of(() if self.only_fits_examples else [*self.photographs, *self.videos])


def plan_learning(
    config: AdaptConfig,
    sources: Iterable[Source] | None = None,
    *,
    needs_flow: bool = True,
    labels: ExampleLabels | None = None,
) -> LearningPlan:
    """Chooses the inputs, reads the examples and returns the training plan. Raises GwmError if it cannot work.

    `sources` are the inputs that `images` names, if they were listed already.
    """
    given = inputs_of(config) if sources is None else filterfalse(is_repeat, sources)
    first = [*islice(given, READ_AT_ONCE)]
    labels = labels or read_examples(config)
    masks, objects = labels.masks, labels.objects
    if objects:
        flush_denormals()  # before a model is loaded, which starts torch's threads
    job, objective = open_job(config, labels.digest, first)
    follow_inputs(job.output.url, config.images, first)
    job.check_output()
    if has_model(job.output.url):
        if sources is None:
            say_if_outdated(job.config, first)
        return LearningPlan(job=job, objective=objective, is_finished=True)
    if sources is None:
        RegionsOfInterest.given(config.decode).check_names(inputs_of(config), config.decode, config.output)
    search, every = ExampleSearch(masks, job.config.decode), chain(first, given)
    of_boxes = InputSearch([each.path for each in objects.images] if objects else [], job.config.decode)
    watched = search.watch(every) if masks else every
    if objects:
        watched = of_boxes.watch_until_found(
            every, [labels.path for labels in objects.images if not labels.url]
        )
    photographs, videos = chosen_inputs(job.config, watched)
    found = search.pictures(config.images).items()
    examples = {picture: Example(*read_example(picture, mask, job.config.decode)) for picture, mask in found}
    plan = LearningPlan(
        job=job,
        objective=objective,
        photographs=photographs,
        videos=videos,
        examples=examples,
        boxes=read_boxed_examples(objects, of_boxes.pairing(), job.config) if objects else None,
        listing=listing_digest(first),
        stamps=stamps_digest(first),
    )
    if objects:
        check_takes_boxes(job)
    elif not plan.only_fits_examples:
        plan = replace(plan, job=check(job, photographs, videos if needs_flow or photographs else ()))
    return plan


def check_rerun(config: AdaptConfig, sources: Iterable[Source]) -> None:
    """Raises GwmError if the output was started with other options or inputs, and warns if it is outdated.

    It writes nothing.
    """
    ownership.check_output(config.output, ADAPTATION)
    first = [*islice(filterfalse(is_repeat, sources), READ_AT_ONCE)]
    job, _ = open_job(config, read_examples(config).digest, first)
    job.check_output(unknown=["images"] * follow_inputs(job.output.url, config.images, first, writes=False))
    if has_model(job.output.url):
        say_if_outdated(job.config, first)


def inputs_of(config: AdaptConfig | DistillConfig) -> Iterator[Source]:
    """Lists the inputs that `images` names, each once, in the same way as an earlier run into this output did."""
    begun = read_record(config.output) or DatasetRecord()
    limits = begun.list_options(config.decode)
    return filterfalse(
        is_repeat, find_images(config.images, frames=config.frames, archives=True, limits=limits)
    )


def say_if_outdated(config: AdaptConfig | DistillConfig, sources: Iterable[Source]) -> None:
    """Warns if a finished model's inputs have changed, since a rerun does not train it again."""
    begun = read_record(config.output)
    if begun and (change := change_since_training(begun, config.images, sources)):
        say_once(
            f"gwm: {change} since {config.output} was trained, and that model stays as it is; to train on today's "
            "inputs, choose another output."
        )


def open_job(
    config: AdaptConfig, examples_sha256: str | None, sources: Sequence[Source]
) -> tuple[Job[AdaptConfig], ObjectiveConfig]:
    """Returns the job with its starting model, and the objective that this model was trained with.

    The caller checks that no file is in the way, because `gwm segment` may write there before this job has begun.
    """
    config = replace(config, output=storage.absolute(config.output), images=storage.absolute(config.images))
    config = replace(config, examples=config.examples and storage.absolute(config.examples))
    start, objective = None, ObjectiveConfig()
    if config.model is not None:
        config = replace(config, model=model_folder(config.model, config.tracking, config.output))
        start = Model.open(str(config.model))
        objective = objective_of(start.url)
        if start.segmenter().supervision is not None and not examples_sha256:
            raise GwmError(
                f"model={start.url} was fitted to examples, which training without them would undo: add examples=."
            )
    existing = read_record(config.output)
    config = replace(config, segmenter=as_recorded(config.segmenter, "segmenter", existing))
    objective = as_recorded(objective, "objective", existing)
    options = {f"objective.{name}": value for name, value in flatten(objective).items()}
    contents = {key: value for key, value in options.items() if (key, value) not in NEUTRAL.items()}
    contents["model_sha256"] = None if start is None else start.sha256
    contents |= {"examples_sha256": examples_sha256} if examples_sha256 else {}
    job = resolve("adapt", config, existing, contents, model=start, sources=sources)
    check_job_precision(job)
    return job.without("precision"), objective  # stills are fitted in one go, so precisions never mix


def chosen_inputs(config: AdaptConfig, sources: Iterable[Source]) -> tuple[list[Source], list[Source]]:
    """Chooses the photographs and the videos to train on, each spread evenly over all inputs of their kind.

    A recording's further clips are chosen only if the other videos leave room for them.
    """
    num_videos = max(1, config.max_frames // CLIP_FRAMES)
    photographs, videos = Spread[Source](config.max_photographs), Spread[Source](num_videos)
    archives, further, cut = Spread[Source](ARCHIVES_OPENED), Spread[Source](num_videos), set[int]()
    for source in sources:
        recording = hash(recording_of(source.name)) if source.span_s else None
        of_videos = further if recording in cut else videos
        {"image": photographs, "archive": archives}.get(source.kind, of_videos).add(source)
        cut.update(() if recording is None else [recording])
    members_each = ARCHIVES_OPENED * config.max_photographs // max(1, len(archives.chosen()))
    for source in unpacked(archives.chosen(), config.decode, members_each, frames=bool(config.frames)):
        (photographs if source.kind == "image" else videos).add(source)
    if not photographs.chosen() and not videos.chosen():
        raise GwmError(f"There is no image or video that can be read in {config.images}.")
    chosen, clips = videos.chosen(), further.chosen()
    places = anchor_positions(len(clips), num_videos - len(chosen)) if len(chosen) < num_videos else ()
    return photographs.chosen(), [*chosen, *(clips[place] for place in places)]


def check(job: Job[AdaptConfig], photographs: Sequence[Source], videos: Sequence[Source]) -> Job[AdaptConfig]:
    """Returns the job with the digest of its backbone.

    Raises GwmError if needed weights cannot be loaded or have changed, or if the model cannot learn from these inputs.
    """
    if job.model is None:
        fresh = Model.of(fresh_segmenter(job.config.segmenter), "", "")
        check_precision(job.config.precision, fresh, torch_device(job.config.placement.see_photographs))
        job = with_backbone(job, fresh.segmenter())
        job.check_output()
    elif photographs and job.model.segmenter().backbone is None:
        raise GwmError(
            f"model={job.model.url} is a U-Net, which cannot be trained on still images: leave model= out, and gwm "
            "trains a model that can."
        )
    if videos:
        RegionsOfInterest.given(job.config.decode).check_frames(videos, job.config.decode, job.output.url)
        load_estimator(flow_estimator(job.config), "cpu", section="")
    return job


def check_takes_boxes(job: Job[AdaptConfig]) -> None:
    """Raises GwmError if the model cannot have an instance head, or if the built-in model cannot be loaded."""
    backbone = (job.model.segmenter() if job.model else builtin_segmenter()).backbone
    if backbone is None or not backbone.is_transformer:
        raise GwmError(
            f"model={job.config.model} has no transformer as its backbone, so examples cannot teach it separate "
            "objects: leave model= out, or give mask files."
        )


@cache  # it may read a weights file to see which network that belongs to
def flow_estimator(config: AdaptConfig) -> EstimateFlowConfig:
    """Returns the config of the videos' flow estimator. Training needs only each frame's flow to the next one."""
    estimator = config.estimator
    if estimator == "auto":
        estimator = flow_network(on_gpu=torch_device(config.placement.see_photographs) == "cuda")
    return EstimateFlowConfig(estimator=estimator, gaps=(1,))


def forecast(config: AdaptConfig, num_photographs: int, num_videos: int) -> str:
    """Returns a message that says what the model is trained on, and about how long that takes.

    The time is the sum of fixed estimates for each photograph, frame and step. Short videos take less.
    """
    on_gpu = torch_device(config.placement.see_photographs) == "cuda"
    photograph_s, frame_s, step_s = SECONDS_ON_GPU if on_gpu else SECONDS_ON_CPU
    if num_videos and flow_estimator(config).estimator == "raft_large" and not on_gpu:
        frame_s *= 3
    videos_s = config.max_frames * frame_s + config.num_steps * step_s if num_videos else 0
    seconds = num_photographs * photograph_s + videos_s
    inputs = {"image": num_photographs, "video": num_videos}
    parts = [counted(number, name) for name, number in inputs.items() if number]
    minutes = 1 + round(seconds / (60 * (1 if on_gpu else num_cpus_at(config.placement))))
    takes = f"{minutes} minutes" if minutes > 1 else "a minute"
    at_most = "up to" if num_videos else "about"
    return f"training on {' and '.join(parts)}, without labels; this takes {at_most} {takes}."


def objective_of(model: str) -> ObjectiveConfig:
    """Returns the objective that a model was trained with, or the default if its folder does not record one."""
    found = Dataset.found(model)
    with as_gwm_error(
        (TypeError, ValueError), f"{model}/dataset.json names an objective that this gwm does not know"
    ):
        return ObjectiveConfig(**found.record.section("objective") if found else {})
