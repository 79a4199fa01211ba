"""The teacher's part of a distillation: it is fitted to the examples, and the masks job runs it on the sample."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from gwm.adaptation.examples.fitting import SIDE_PX, BoxedExamples, fit_instance_head, without_examples
from gwm.adaptation.layout import ADAPTATION
from gwm.adaptation.plan import check_takes_boxes, inputs_of, open_job
from gwm.common.console import counted, inform, say
from gwm.common.errors import GwmError
from gwm.config import FrameSelection, SegmentConfig
from gwm.engine.run import Run
from gwm.engine.workload import Workload
from gwm.extras.distill.copies import REFERENCES, SAMPLE, CopySample
from gwm.extras.distill.corrections import CorrectedImage, Obstacle
from gwm.extras.distill.detector.labels import (
    BACKGROUND_CONFIDENCE,
    WITH_EXAMPLES,
    LabelRule,
    rule_without_examples,
)
from gwm.extras.distill.layout import COPIES
from gwm.extras.distill.moving_frames import moving_frames
from gwm.extras.distill.plan import DistillPlan
from gwm.extras.distill.references import References, input_of, read_references, write_references
from gwm.extras.distill.sample import choose_sample, with_references
from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.masks import MaskRow, mask_rows
from gwm.formats.model import Model, builtin_segmenter, write_segmenter
from gwm.formats.model_folder import has_model
from gwm.formats.objects import ObjectRecord
from gwm.formats.record import read_record
from gwm.formats.rle import decode_in_box
from gwm.io import storage
from gwm.masks.job import masks_job, write_masks
from gwm.resume.to_do import JobInputs
from gwm_model.config import RefineConfig
from gwm_model.detector.labels.boxes import BoxExample
from gwm_model.detector.objects import Instance
from gwm_model.images import Image, anchor_positions, as_pixels, decode_image, encode_image

HELD_OUT_SHARE = 1 / 8
MAX_HELD_OUT = 128
CHUNK_IMAGES_ON_CPU = 8
"""Small chunks spread a small sample over many workers, and little is lost when the job is killed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LabelledSample:
    """Copies of some inputs and of the examples, and the teacher's objects in them."""

    folder: str
    titles: Mapping[str, str]
    """The name for people of each copy of an input, by the name of its file."""
    examples: Mapping[str, BoxExample]
    """The examples, by the names of their copies."""
    labels: Dataset | None
    """None without a teacher. Each copy is then a shard of its own, and shows no object."""
    shards: Sequence[str]
    references: Mapping[str, References] = field(default_factory=dict)
    """The reference frames of the videos whose motion is watched, by the names of these inputs."""
    corrections: Mapping[str, CorrectedImage] = field(default_factory=dict)
    """What replaces the teacher's objects in some copies."""
    obstacles: Mapping[str, Obstacle] = field(default_factory=dict)
    """Why motion has corrected no frame of some watched videos, by the names of these inputs."""

    @property
    def held_out(self) -> set[str]:
        """The copies of inputs that are kept out of training. Watched videos have their share of them."""
        if self.labels is None:
            return {*self.titles}
        names = sorted(self.titles, key=lambda name: (input_of(name) in self.references, name))
        count = min(MAX_HELD_OUT, round(HELD_OUT_SHARE * len(names)))
        return {names[index] for index in anchor_positions(len(names), count)}

    def static_videos(self) -> list[References]:
        """Returns the videos in which motion has corrected some frames."""
        corrected = {*map(input_of, self.corrections)}
        return [video for name, video in self.references.items() if name in corrected]

    def only_examples(self) -> "LabelledSample":
        """Returns the sample without its copies of inputs."""
        return replace(self, titles={}, shards=[*self.examples] if self.labels is None else self.shards)

    def rows(self, *shards: str) -> Iterator[MaskRow]:
        """Yields the teacher's results in some shards, by default in all."""
        for shard in shards or self.shards:
            if self.labels is None:
                height_px, width_px = self.image(shard).shape[:2]
                yield MaskRow(source=shard, height_px=height_px, width_px=width_px)
            else:
                yield from (row for row in mask_rows(self.labels.read_shard(shard)) if not row.error)

    def objects_of(self, row: MaskRow) -> list[Instance]:
        """Decodes the objects of one copy: the corrected ones, or else the teacher's."""
        correction = self.corrections.get(row.source)
        return decoded(correction.objects if correction else row.objects)

    def label_rule(self) -> LabelRule:
        """Returns how these objects become pseudo-labels. It follows from the teacher's own, before any correction."""
        if self.examples:
            return WITH_EXAMPLES
        return rule_without_examples(
            record.confidence or 0.0 for row in self.rows() for record in row.objects
        )

    def image(self, name: str) -> Image:
        """Reads one copy."""
        return decode_image(storage.read_bytes(storage.join(self.folder, name)))


def decoded(records: Iterable[ObjectRecord]) -> list[Instance]:
    """Decodes the masks of stored objects."""
    instances = []
    for record in records:
        mask, box = decode_in_box(record.rle, record.size_px)
        instances.append(Instance(mask, box.left, box.top, record.confidence or 0.0, record.box))
    return instances


def existing_teacher(plan: DistillPlan) -> Model | None:
    """Returns the teacher, unless it has yet to be trained, or fitted to the examples."""
    given = plan.job.model
    record = read_record(given.url) if given else None
    is_fitted = record and record.text("examples_sha256") == plan.labels.digest
    if given and (plan.labels.objects is None or is_fitted):
        return given
    url = plan.teacher_url
    return Model.open(url) if has_model(url) else None


def obtain_teacher(run: Run, plan: DistillPlan, examples: BoxedExamples | None) -> Model:
    """Returns the teacher. If need be, it is first fitted to the examples, and kept in the output."""
    if teacher := existing_teacher(plan):
        return teacher
    if examples is None:
        raise ValueError("without examples, the teacher is given or trained first")
    ownership.check_output(plan.teacher_url, ADAPTATION)
    job, _ = open_job(plan.fit_config(), plan.labels.digest, plan.first_inputs)
    check_takes_boxes(job)
    ownership.mark_nested(job.output.url)
    inform("gwm: the teacher is fitted to the examples first.")
    start = without_examples(job.model) if job.model else builtin_segmenter()
    with run.start(
        job, Workload.of(()), unit="fits", total=1, is_last=False, shown_in=plan.config.output
    ) as running:
        fitted = fit_instance_head(running.executor, job.begin(), start, examples)
        running.progress.advance()
    return Model.of(fitted, job.output.url, write_segmenter(fitted, job.output.url))


def copy_sample(
    run: Run, plan: DistillPlan, examples: BoxedExamples | None, teacher: Model | None = None
) -> LabelledSample:
    """Copies the examples and a sample of the inputs, at the resolution that any teacher needs, without labels."""
    folder = plan.work_url(SAMPLE)
    by_name = {
        f"example-{index:03d}.jpg": image for index, image in enumerate(examples.images if examples else ())
    }
    if not storage.exists(titles_url := plan.work_url("sample.json")):
        # A killed run may have listed other inputs.
        ownership.delete_declared(plan.work_url(), COPIES)
        tiles = _tiles_of(teacher, plan) if teacher else 1
        teachers_px = teacher.inputs.downscaled_side_px(tiles) if teacher else 0
        side_px = max(SIDE_PX, teachers_px, examples.longest_side_px() if examples else 0)
        for name, example in by_name.items():
            ownership.write_bytes(
                storage.join(folder, name), encode_image(as_pixels(example.image)), ownership.proven
            )
        titles, references = _copy_inputs(run, plan, plan.sample_size(tiles), side_px, examples, teacher)
        if plan.uses_motion:
            write_references(plan.work_url(REFERENCES), references)
        ownership.write_json(plan.work_url(), "sample.json", titles)
    titles = storage.read_json(titles_url)
    return LabelledSample(
        folder=folder,
        titles=titles,
        examples=by_name,
        labels=None,
        shards=[*by_name, *sorted(titles)],
        references=read_references(plan.work_url(REFERENCES)) if plan.uses_motion else {},
    )


def _tiles_of(teacher: Model, plan: DistillPlan) -> int:
    return plan.config.tiles or teacher.default_tiles


def label_sample(
    run: Run, plan: DistillPlan, teacher: Model, examples: BoxedExamples | None
) -> LabelledSample:
    """Samples the inputs and lets the teacher label them. It labels the examples too, for their masks."""
    sample = copy_sample(run, plan, examples, teacher)
    config = SegmentConfig(
        images=sample.folder,
        output=ownership.mark_nested(plan.work_url("labels")),
        model=teacher.url,
        # Crop refinement changes only the foreground mask.
        refine=RefineConfig(method="photo_decoder", crop_refinement=False),
        tiles=_tiles_of(teacher, plan),
        write_objects=True,
        min_confidence=BACKGROUND_CONFIDENCE,
        write_files=False,
    )
    if not plan.config.placement.segment_images.num_gpus:
        config = replace(config, chunk_images=CHUNK_IMAGES_ON_CPU)
    limits = FrameSelection(max_bytes=plan.config.decode.max_bytes)
    config = replace(plan.options.applied_to(config), frames=False, decode=limits)
    inputs = JobInputs(config)
    job = masks_job(config, inputs, teacher, {}).begin(inputs.root)
    with run.start(
        job, Workload.left_of(job, inputs), unit="chunks", is_last=False, shown_in=plan.config.output
    ) as running:
        write_masks(running, inputs)
    shards = [entry.unit for entry in job.output.table() if entry.num_rows]
    return replace(sample, labels=job.output, shards=shards)


def _copy_inputs(
    run: Run,
    plan: DistillPlan,
    size: int,
    side_px: int,
    examples: BoxedExamples | None,
    teacher: Model | None,
) -> tuple[dict[str, str], list[References]]:
    """Copies a sample of the inputs; returns their titles and reference frames. Raises GwmError if none can be read."""
    config = replace(plan.config, max_frames=size)
    labelled = examples.inputs if examples else []
    purpose = "for the teacher to label" if config.use_teacher else "to calibrate the detector on"
    inform(f"gwm: choosing up to {config.max_frames:,} images and frames {purpose}.")
    moving = moving_frames(teacher, size) if teacher and plan.uses_motion else []
    draws = choose_sample(config, inputs_of(config), labelled, moving)
    if plan.uses_motion:
        draws = with_references(draws, config.max_frames)
    stage = CopySample(plan.work_url(), config.decode, side_px, labelled)
    workload = Workload.of_images(sum(draw.num_frames + len(draw.moving_frames) for draw in draws))
    titles: dict[str, str] = {}
    references = []
    errors = []
    with run.start(plan.job, workload, unit="inputs", total=len(draws), is_last=False) as running:
        for copied in running.executor.run([stage], draws):
            titles |= copied.titles
            if copied.references:
                references.append(copied.references)
            if copied.error:
                errors.append(copied.error.rstrip("."))
            running.progress.advance()
    if not titles and not labelled:
        reason = f": {errors[0]}" if errors else ""
        raise GwmError(f"There is no image or video that can be read in {config.images}{reason}.")
    if errors:
        say(
            f"gwm: the sample lacks {counted(len(errors), 'input')} that cannot be read, such as: {errors[0]}."
        )
    return titles, references
