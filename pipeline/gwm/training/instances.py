"""Trains the instance head after the segmenter, on the same frames and pseudo-labels, and on composites of them.

Training goes in rounds. Each takes the next frames that were drawn for the segmenter, cuts out their objects and makes
new composites. So memory is that of one round, and more steps see more of the dataset. A round follows from the seed
and its number, and each of its samples belongs to one slot of the batch. So a resumed training is exact, and each rank
prepares only the samples of its own slots.

With SAM 2's labels, the first frames get a further round, and from then on the head's own objects prompt SAM.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, islice

import numpy as np
import torch

from gwm.common.errors import GwmError
from gwm.config import TrainConfig
from gwm.formats.checkpoints import Checkpoints, TrainingState, from_bytes
from gwm.formats.instance_record import InstanceRecord, read_instance_record
from gwm.formats.validation import GUIDE
from gwm.io import storage
from gwm.training.batches import BatchLoader, Share
from gwm.training.instance_check import calibrate_head
from gwm.training.instance_labels import InstanceLabeller, Labels, prefers_sam
from gwm.training.log import Event
from gwm.training.phases import PhaseClock
from gwm.training.ranks import Ranks, gathered, summed
from gwm.training.steps import Metrics
from gwm.training.tile_check import MIN_J_GAIN, gain_of_tiles
from gwm_model.cores import in_lists
from gwm_model.detector.augmentation import VARIED_POSES, composite, scaled_composite
from gwm_model.detector.inference import detect_in_frame
from gwm_model.detector.labels.image import LabelledImage, sizes_of
from gwm_model.detector.scale import Scale, needs_close_ups, training_scale, with_room_for_close_ups
from gwm_model.detector.settings import Calibration, HeadSettings
from gwm_model.detector.tiles import FeatureExtractor
from gwm_model.detector.training import (
    FOR_NEW_SCENES,
    HeadSample,
    HeadTrainer,
    ignore_lookalikes,
    learn_prototypes,
    make_samples,
    new_head,
    object_patches,
    targets_of,
)
from gwm_model.devices.plan import plan_for
from gwm_model.images import anchor_positions, tile_zoom
from gwm_model.inference.object_finder import default_finder
from gwm_model.learning.optimisation import as_floats
from gwm_model.networks.heads import joined
from gwm_model.networks.precision import inference_precision
from gwm_model.postprocessing.sam import Sam


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundSettings:
    """The tuned values of the rounds."""

    samples_drawn: int = 2400
    """A round lasts for about this many samples, which is 300 steps of the default batch size."""
    num_frames: int = 256
    """A round cuts its objects from this many frames, and trains on up to half of them beside the composites."""
    num_composites: int = 256
    min_cutouts: int = 8
    """With fewer objects to paste in all rounds together, no head is trained on components."""
    min_sam_objects: int = 16
    """With fewer objects from SAM, its labels are not chosen automatically."""
    further_sam_rounds: int = 1
    """With SAM's labels, the first frames get this many further rounds."""
    max_held_out_frames: int = 32
    """The head is calibrated and scored on this many frames that it has not seen."""
    max_held_out_share: float = 1 / 8
    """Without held-out videos, no larger share of the training frames is taken for that."""
    max_enlargement: float = 3.0
    """The head learns at no scale that enlarges the frames of flow shards by more."""


ROUNDS = RoundSettings()

FOLDER = "instances"
"""In a training's output, until it has finished: the instance head's checkpoints, and SAM's labels."""
NO_OUTLINES = "warning: instance_labels=sam2 has no effect, because SAM 2 outlines no moving object."
NOT_CALIBRATED = "No held-out frame shows an object, so the instance head is not calibrated."
NO_OBJECTS = (
    "No instance head was trained, because the pseudo-labels show too few whole, moving objects. With this model, "
    "gwm segment with write_objects=true takes the connected components of each mask. Train on videos in which objects "
    f"move apart from each other, and lie wholly inside the frame, or give a few images with boxes ({GUIDE})."
)

COMPOSITE_STREAM = 2
"""Part of each composite's seed, which sets it apart from other random draws of the training."""

SamplesBySlot = dict[int, list[HeadSample]]
"""The samples from which each of a rank's slots in the batch is filled."""


def _planned_steps(config: TrainConfig) -> int:
    """Returns the instance head's steps without any further rounds; by default as many as the segmenter's."""
    return config.num_steps if config.instance_steps is None else config.instance_steps


def num_rounds(config: TrainConfig) -> int:
    """Returns the number of rounds with new frames in which the instance head is trained."""
    return max(1, _planned_steps(config) * config.batch_size // ROUNDS.samples_drawn)


def round_frames(loader: BatchLoader, number: int) -> list[int]:
    """Returns the ids of the frames from which one round cuts its objects, and of as many more as may be held out."""
    config = loader.config
    first_step = number * config.num_steps // num_rounds(config)
    num_steps = min(config.num_steps - first_step, math.ceil(ROUNDS.samples_drawn / config.batch_size))
    batches = islice(loader.drawn_ids(config.batch_size, first_step), num_steps)
    distinct_ids = [*dict.fromkeys(chain.from_iterable(batches))]
    return distinct_ids[: ROUNDS.num_frames + ROUNDS.max_held_out_frames]


class InstanceTraining:
    """One rank's training of the instance head, from its newest checkpoint on."""

    def __init__(
        self,
        loader: BatchLoader,
        ranks: Ranks,
        sam: Sam | None,
        tell: Callable[[Event], None],
        phases: PhaseClock,
        *,
        holds_out: bool,
    ) -> None:
        """Chooses the labels, builds the head unless the segmenter has one, and resumes from any checkpoint."""
        self._loader = loader
        config = loader.config
        self._config = config
        self._share = ranks.share
        self._sam = sam
        self._tell = tell
        self._phases = phases
        self._reported_per_cent = -1
        self._ending_round: int | None = None
        """The number of the round of SAM's labels that the next step ends."""
        precision = inference_precision(loader.segmenter, loader.device, config.precision)
        self._extractor = FeatureExtractor(loader.segmenter, precision, plan_for(loader.device).batch_images)
        # An extended training draws other frames, and so must not find these files.
        self._folder = storage.join(config.output, FOLDER, str(config.num_steps))
        self._labeller = self._make_labeller(loader, ranks.share)
        self._held_out_ids = _held_out_frames(loader) if holds_out else []
        self._record = self._read_or_choose_labels()
        tell({"said": self._record.choice()})
        self._sam_scale = Scale(*self._record.scale) if self._record.scale else None
        """The scale at which the head learns SAM's labels; None if it learns from components."""
        self._frame_sets = self._usable_frame_sets()
        """For each round, the number under which `round_frames` lists its frames."""
        self.state = TrainingState()
        self.num_steps = 0
        if self._frame_sets:
            self.num_steps = _planned_steps(config) + self._further_steps()
            self._set_up_trainer(ranks)

    def batches(self) -> Iterator[SamplesBySlot]:
        """Yields the samples of its round for each step that is left."""
        total_rounds = len(self._frame_sets)
        for number in range(total_rounds):
            start = number * self.num_steps // total_rounds
            stop = (number + 1) * self.num_steps // total_rounds
            if self.state.step >= stop:
                continue
            if self._sam_scale:
                self.write_checkpoint()  # this head prompts SAM, also in a rerun
            samples = self._round_samples(number, stop - start)
            self._phases.begin("instance_steps")
            for step in range(self.state.step, stop):
                is_last_step = step == stop - 1
                self._ending_round = number if self._sam_scale and is_last_step else None
                yield samples
                self._report(number, samples_made=1.0, steps_taken=(step + 1 - start) / (stop - start))
            samples.clear()  # frees them before the next round's are made

    def update(self, samples: SamplesBySlot) -> Metrics:
        """Updates the head once, and at the end of a round its prototypes; returns the loss and the gradient norm."""
        if self._ending_round is None:
            return self._trainer.step(self.state.step, samples)
        self._learn_prototypes(samples, self._ending_round)
        # With numbers, the loop reads all metrics, which the checkpoint of the next round must have.
        return as_floats(self._trainer.step(self.state.step, samples))[0]

    def _learn_prototypes(self, samples: SamplesBySlot, round_number: int) -> None:
        """Fits the head's prototypes to the object patches in all ranks' samples of a round."""
        channels = self._extractor.backbone.channels[-1]
        rank_patches = {slot: object_patches(samples[slot], channels) for slot in samples}
        patches_by_slot = gathered(rank_patches, self._share)
        patches = torch.cat([patches_by_slot[slot] for slot in sorted(patches_by_slot)])
        learn_prototypes(self._trainer.head, patches, round_number)

    def write_checkpoint(self) -> None:
        """On rank 0, writes the head and its optimiser, which are the same on all ranks."""
        if self._share.rank == 0 and self.state.step:
            with self._phases.during("checkpoints"):
                self._checkpoints.write(self._trainer.head, self._trainer.optimizer, self.state)

    def calibrate(self, held_out_videos: BatchLoader | None) -> None:
        """On rank 0, calibrates the head on held-out videos or else frames, and records its score on their labels."""
        loader = held_out_videos or self._loader
        frame_ids = self._held_out_ids
        if held_out_videos is not None:
            frame_ids = anchor_positions(loader.flow.num_frames, ROUNDS.max_held_out_frames)
        labeller = self._make_labeller(loader, Share())
        label_frames = labeller.sam_labels_for_scoring if self._sam_scale else labeller.components
        labels = label_frames(frame_ids)
        if len(sizes_of(labels.frames)):
            record = calibrate_head(self._trainer.head, self._extractor, labels, loader, self._record)
            record = replace(record, mask_gain_of_tiles=self._check_tiles(labeller, frame_ids))
        else:
            self._tell({"said": NOT_CALIBRATED})
            record = replace(self._record, ap50=None, frames=())
        record.write(self._config.output)

    def _check_tiles(self, labeller: InstanceLabeller, frame_ids: Sequence[int]) -> float | None:
        """Records in the head whether its tiles improve the masks of held-out frames; returns their gain in J."""
        head = self._trainer.head
        if head.settings.calibration.tiles == 1 or not (frames := labeller.moving_frames(frame_ids)):
            return None
        finder = default_finder(deepcopy(self._loader.segmenter).eval(), self._config.precision)
        gain = gain_of_tiles(finder, frames)
        head.settings = head.settings.calibrated(tiles_improve_mask=gain >= MIN_J_GAIN)
        return round(gain, 4)

    def _set_up_trainer(self, ranks: Ranks) -> None:
        """Sets up the head and its trainer, and restores both from the newest checkpoint."""
        config = self._config
        segmenter = self._loader.segmenter
        channels = self._extractor.backbone.channels
        head = segmenter.instance_head or new_head(channels, config.seed)
        segmenter.instance_head = head
        head.settings = HeadSettings.for_labels("components", Calibration())
        if self._sam_scale:
            calibration = Calibration(tiles=self._sam_scale.tiles, object_px=self._sam_scale.object_px)
            head.settings = HeadSettings.for_labels("sam2", calibration)
            head.add_prototypes(channels[-1])
        self._trainer = HeadTrainer(
            head,
            self._loader.device,
            self.num_steps,
            config.batch_size,
            config.seed,
            FOR_NEW_SCENES,
            backward=ranks.backpropagation(self._loader.device),
        )
        self._checkpoints = Checkpoints(self._folder)
        checkpoint, _ = ranks.newest_checkpoint(self._checkpoints)
        if checkpoint is not None:
            self.state = from_bytes(checkpoint.content, head, self._trainer.optimizer)
        ranks.share_weights(head)

    def _further_steps(self) -> int:
        """Returns the steps of the further rounds with SAM's labels, unless the user has given a total."""
        if self._sam_scale is None or self._config.instance_steps is not None:
            return 0
        return ROUNDS.further_sam_rounds * _planned_steps(self._config) // num_rounds(self._config)

    def _make_labeller(self, loader: BatchLoader, share: Share) -> InstanceLabeller:
        def report(done: int, total: int) -> None:
            self._tell({"outlined": done, "total": total})

        return InstanceLabeller(loader, share, self._sam, f"{self._folder}-labels", report)

    def _training_frames(self, frame_set: int) -> list[int]:
        """Returns the ids of a round's frames, without those that are held out."""
        frame_ids = round_frames(self._loader, frame_set)
        training_ids = [frame_id for frame_id in frame_ids if frame_id not in self._held_out_ids]
        return training_ids[: ROUNDS.num_frames]

    def _read_or_choose_labels(self) -> InstanceRecord:
        """Returns the record of the head's labels on all ranks. The labels are chosen unless an earlier run has."""
        records_by_rank = {}
        if self._share.rank == 0:
            records_by_rank[0] = read_instance_record(self._config.output) or InstanceRecord()
        record = gathered(records_by_rank, self._share)[0]
        is_decided = record.labels == "components" or record.scale is not None
        if not is_decided:
            record = self._choose_labels(is_sam_asked=record.labels == "sam2")
            if self._share.rank == 0:
                record.write(self._config.output)
        return record

    def _choose_labels(self, *, is_sam_asked: bool) -> InstanceRecord:
        """Compares the two kinds of labels in the first frames with motion; for SAM's, it also chooses the scale."""
        ids_by_round = map(self._training_frames, range(num_rounds(self._config)))
        frame_ids = self._labeller.frames_with_motion(ids_by_round)
        agreement = self._labeller.agreement(frame_ids)
        record = InstanceRecord.of_comparison(*agreement)
        if not is_sam_asked and not prefers_sam(agreement):
            return record
        frames = self._labeller.sam_labels(frame_ids, zoom=1.0).frames
        sizes = sizes_of(frames)
        if is_sam_asked and not len(sizes):
            self._tell({"said": NO_OUTLINES})
            return record
        if not is_sam_asked and len(sizes) < ROUNDS.min_sam_objects:
            return record
        max_zoom = ROUNDS.max_enlargement / float(np.median([frame.scale for frame in frames]))
        inputs = self._loader.segmenter.inputs()
        scale = with_room_for_close_ups(training_scale(sizes, max_zoom, inputs), inputs)
        return replace(record, labels="sam2", scale=scale)

    def _usable_frame_sets(self) -> list[int]:
        """Lists each round's set of frames; there is no round if all of them together have too few objects."""
        frame_sets = [*range(num_rounds(self._config))]
        if self._sam_scale:
            return [0] * ROUNDS.further_sam_rounds + frame_sets
        num_cutouts = 0
        for frame_set in frame_sets:
            labels = self._labeller.components(self._training_frames(frame_set))
            num_cutouts += sum(len(cutouts) for cutouts in labels.cutouts)
            if num_cutouts >= ROUNDS.min_cutouts:
                return frame_sets
        return []

    def _round_labels(self, number: int) -> Labels:
        """Labels the frames of a round. If they show no object, it takes those of the next rounds."""
        for frame_set in self._frame_sets[number:] + self._frame_sets[:number]:
            frame_ids = self._training_frames(frame_set)
            if self._sam_scale is None:
                labels = self._labeller.components(frame_ids)
                is_usable = bool(labels.cutouts)
            else:
                detect = partial(detect_in_frame, self._extractor) if number > 0 else None
                zoom = tile_zoom(self._sam_scale.tiles)
                labels = self._labeller.sam_labels(frame_ids, zoom, number, detect)
                is_usable = bool(labels.frames)
            if is_usable:
                return labels
        raise GwmError("The frames of these steps show no object: run gwm train with a larger num_steps.")

    def _round_samples(self, number: int, num_steps: int) -> SamplesBySlot:
        """Computes this rank's samples of a round: first any whole frames, and then the composites."""
        batch_size = self._config.batch_size
        self._phases.begin("instance_labels")
        labels = self._round_labels(number)
        self._phases.begin("instance_samples")
        num_drawn = num_steps * batch_size
        num_whole = 0
        if self._sam_scale is None:
            num_whole = min(len(labels.frames), ROUNDS.num_frames // 2, num_drawn // 2)
        composites_per_slot = math.ceil(min(ROUNDS.num_composites, num_drawn) / batch_size)
        num_samples = num_whole + batch_size * composites_per_slot

        # The samples are dealt to the slots in turn.
        slots = self._share.part(range(batch_size))
        indices = [index for index in range(num_samples) if index % batch_size in slots]
        whole_indices = [index for index in indices if index < num_whole]
        composite_indices = [index for index in indices if index >= num_whole]

        samples = [*self._whole_frame_samples(labels, whole_indices)]
        draw = partial(self._composite, labels, number)
        for sample in make_samples(self._extractor, draw, composite_indices):
            samples.append(sample)
            self._report(number, samples_made=len(samples) / len(indices), steps_taken=0.0)
        if self._sam_scale:
            ignore_lookalikes(samples, partial(summed, share=self._share))
        return {slot: samples[first :: len(slots)] for first, slot in enumerate(slots)}

    def _whole_frame_samples(self, labels: Labels, indices: Sequence[int]) -> Iterator[HeadSample]:
        """Yields the samples of unchanged frames. Those of the usual shape have their features in the cache."""
        loader = self._loader
        for batch_indices in in_lists(indices, self._config.batch_size):
            cached = {}
            for ids, batch in loader.batch_by_shape([labels.frame_ids[index] for index in batch_indices]):
                if batch.images.shape[2:] == loader.shapes.usual_input:
                    cached = dict(zip(ids, joined(batch.features).to(loader.device), strict=True))
            for index in batch_indices:
                features = cached.get(labels.frame_ids[index])
                if features is None:
                    yield from make_samples(self._extractor, labels.frames.__getitem__, [index])
                else:
                    yield HeadSample.of(features, targets_of(labels.frames[index], features.shape[1:]))

    def _composite(self, labels: Labels, round_number: int, index: int) -> LabelledImage:
        """Pastes cut-out objects onto a frame, with random draws that follow from the seed, the round and the index."""
        random = np.random.default_rng([self._config.seed, COMPOSITE_STREAM, round_number, index])
        scale = self._sam_scale
        if scale is None:
            return composite(labels.frames, labels.cutouts, random)
        frame = labels.frames[index % len(labels.frames)]
        size_px = scale.side_px, scale.side_px
        zoom = tile_zoom(scale.tiles)
        pasted = scaled_composite(
            frame,
            frame.used_boxes(),
            labels.cutouts,
            zoom,
            size_px,
            random,
            with_close_ups=needs_close_ups(scale),
            poses=VARIED_POSES,
        )
        # SAM outlines only what is visible, so the boxes of covered and pasted objects follow that rule too.
        return LabelledImage.of_masks(pasted.image, pasted.objects)

    def _report(self, round_number: int, *, samples_made: float, steps_taken: float) -> None:
        """Reports the progress from the shares of a round's samples and steps that are done, which count alike."""
        rounds_done = round_number + (samples_made + steps_taken) / 2
        per_cent = int(100 * rounds_done / len(self._frame_sets))
        if per_cent != self._reported_per_cent:
            self._tell({"instances": per_cent})
            self._phases.report()
        self._reported_per_cent = per_cent


def _held_out_frames(loader: BatchLoader) -> list[int]:
    """Returns the last frames of the first round, on which the head is not trained."""
    frame_ids = round_frames(loader, 0)
    count = min(ROUNDS.max_held_out_frames, int(ROUNDS.max_held_out_share * len(frame_ids)))
    return frame_ids[::-1][:count]
