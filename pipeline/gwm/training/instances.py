"""Trains the instance head after the segmenter, on the same frames and pseudo-labels, and on composites of them.

Training goes in rounds. Each takes the next frames that the segmenter was trained on, cuts out their objects and makes
new composites. So memory is that of one round, and more steps see more of the dataset. A round follows from the seed
and its number, and each of its samples belongs to one place of the batch. So a resumed training is exact, and each rank
prepares only the samples of its own places.

With SAM 2's labels, the first frames get a further round, and from then on the head's own objects prompt SAM.
"""

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from itertools import accumulate, chain, islice
from typing import cast

import numpy as np
import torch

from gwm.common.errors import GwmError
from gwm.config import TrainConfig
from gwm.formats.checkpoints import Checkpoints, TrainingState, from_bytes
from gwm.formats.instance_record import InstanceRecord, picture_urls, read_instance_record
from gwm.formats.validation import GUIDE
from gwm.io import storage
from gwm.media.pictures import encode_jpeg, overlay_objects
from gwm.training.batches import BatchLoader, Share
from gwm.training.instance_labels import LEAST_AGREEMENT, InstanceLabeller, Labels
from gwm.training.log import Event
from gwm.training.ranks import Ranks, gathered, summed
from gwm_model.config import Calibration
from gwm_model.cores import in_lists
from gwm_model.detector.augmentation import composite, scaled_composite
from gwm_model.detector.calibration import (
    Matches,
    Scale,
    average_precision,
    features_at,
    objects_in,
    scale_for,
    threshold_for_new_scenes,
)
from gwm_model.detector.labels import IGNORED, LabelledFrame, sizes_of
from gwm_model.detector.loss import cell_targets
from gwm_model.detector.objects import Instance
from gwm_model.detector.tiles import FeatureExtractor, usual_size, view_of
from gwm_model.detector.training import (
    HeadTrainer,
    Sample,
    ignore_lookalikes,
    learn_prototypes,
    make_samples,
    new_head,
    object_patches,
)
from gwm_model.images import anchor_positions, tile_zoom
from gwm_model.inference.object_finder import default_batch_size
from gwm_model.networks.backbone import Backbone
from gwm_model.networks.heads import joined
from gwm_model.networks.precision import inference_precision
from gwm_model.postprocessing.sam import Sam

FOLDER = "instances"
"""In a training's output, until it has finished: the instance head's checkpoints, and SAM's labels."""
ROUND_DRAWS = 2400
"""A round lasts for about this many samples, which is 300 steps of the default batch size."""
ROUND_FRAMES, ROUND_COMPOSITES = 256, 256
"""Objects are cut from the first number of frames. Up to half of these are trained on, beside the composites."""
MIN_CUTOUTS = 8
"""With fewer objects to paste in all rounds together, no head is trained."""
HELD_OUT_FRAMES, HELD_OUT_SHARE = 32, 1 / 8
"""The head is checked and calibrated on so many frames that it has not seen, but on no larger share of all."""
FURTHER_ROUNDS = 1
STORED_ENLARGEMENT = 3.0
"""The head learns at no scale that enlarges the frames of flow shards by more."""
SMALL_OBJECTS = 0.08
"""A head of components needs tiles if a usual one has less than this share of the input's side."""
NO_OUTLINES = "warning: instance_labels=sam2 has no effect, because SAM 2 outlines no moving object."
NO_OBJECTS = (
    "No instance head was trained, because the pseudo-labels show too few whole, moving objects. With this model, "
    "gwm segment with write_objects=true takes the connected components of each mask. Train on videos in which objects "
    f"move apart from each other, and lie wholly inside the frame, or give a few images with boxes ({GUIDE})."
)


def _num_steps(config: TrainConfig) -> int:
    return config.num_steps if config.instance_steps is None else config.instance_steps


def num_rounds(config: TrainConfig) -> int:
    """Returns the number of rounds in which the instance head is trained."""
    return max(1, _num_steps(config) * config.batch_size // ROUND_DRAWS)


def round_frames(loader: BatchLoader, number: int) -> list[int]:
    """Returns the ids of the frames from which one round cuts its objects, and of as many more as may be held out."""
    config = loader.config
    first = number * config.num_steps // num_rounds(config)
    steps = min(config.num_steps - first, -(-ROUND_DRAWS // config.batch_size))
    drawn = chain.from_iterable(islice(loader.frame_ids(config.batch_size, first), steps))
    return [*dict.fromkeys(drawn)][: ROUND_FRAMES + HELD_OUT_FRAMES]


class InstanceTraining:
    """One rank's training of the instance head, from its newest checkpoint on."""

    def __init__(
        self,
        loader: BatchLoader,
        ranks: Ranks,
        sam: Sam | None,
        tell: Callable[[Event], None],
        *,
        holds_out: bool,
    ) -> None:
        """Settles the labels, builds the head unless the segmenter has one, and resumes from any checkpoint."""
        self._loader, self._share, self._sam, self._tell = loader, ranks.share, sam, tell
        config, segmenter = loader.config, loader.segmenter
        self._config, self._reported = config, -1
        self._ending_round: int | None = None
        """The number of the round of SAM's labels that the next step ends."""
        self._channels = cast("Backbone", segmenter.backbone).channels
        precision = inference_precision(segmenter, loader.device, config.precision)
        self._extractor = FeatureExtractor(segmenter, precision, default_batch_size(loader.device))
        # An extended training draws other frames, and so must not find these files.
        self._folder = storage.join(config.output, FOLDER, str(config.num_steps))
        self._labeller, first = self._labeller_of(loader, ranks.share), round_frames(loader, 0)
        self._held_out = first[::-1][: holds_out * min(HELD_OUT_FRAMES, int(HELD_OUT_SHARE * len(first)))]
        self._record = self._settled_record()
        self._scale = self._record.scale and Scale(*self._record.scale)
        self._rounds = self._usable_rounds()
        """For each round, the number under which `round_frames` lists its frames."""
        self.num_steps, self.state = _num_steps(config) * bool(self._rounds), TrainingState()
        if self._scale and config.instance_steps is None:
            self.num_steps += FURTHER_ROUNDS * self.num_steps // num_rounds(config)
        if not self._rounds:
            return
        head = segmenter.instance_head = segmenter.instance_head or new_head(self._channels, config.seed)
        head.calibration = Calibration()
        if self._scale:
            head.calibration = Calibration(tiles=self._scale.tiles, object_px=self._scale.object_px)
            head.add_prototypes(self._channels[-1])
        self._trainer = HeadTrainer(head, loader.device, self.num_steps, config.batch_size, config.seed)
        self._checkpoints = Checkpoints(self._folder)
        if checkpoint := ranks.newest_checkpoint(self._checkpoints)[0]:
            self.state = from_bytes(checkpoint.content, head, self._trainer.optimizer)
        self._trainer.module = ranks.wrap(self._trainer.module)

    def batches(self) -> Iterator[dict[int, list[Sample]]]:
        """Yields, for each step that is left, the samples of this rank's places of the batch."""
        for number in range(len(self._rounds)):
            start, stop = (each * self.num_steps // len(self._rounds) for each in (number, number + 1))
            if self.state.step >= stop:
                continue
            if self._scale:
                self.write_checkpoint()  # this head prompts SAM, also in a rerun
            samples = self._round(number, stop - start)
            for step in range(self.state.step, stop):
                self._ending_round = number if self._scale and step == stop - 1 else None
                yield samples
                self._report(number + (1 + (step + 1 - start) / (stop - start)) / 2)
            samples.clear()

    def update(self, samples: dict[int, list[Sample]]) -> dict[str, float]:
        """Updates the head once, and at the end of a round its prototypes; returns the loss and the gradient norm."""
        if self._ending_round is not None:
            own = {place: object_patches(each, self._channels[-1]) for place, each in samples.items()}
            patches = torch.cat([each for _, each in sorted(gathered(own, self._share).items())])
            learn_prototypes(self._trainer.head, patches, self._ending_round)
        return self._trainer.step(self.state.step, samples)

    def write_checkpoint(self) -> None:
        """On rank 0, writes the head and its optimiser, which are the same on all ranks."""
        if self._share.rank == 0 and self.state.step:
            self._checkpoints.write(self._trainer.head, self._trainer.optimizer, self.state)

    def calibrate(self, of_other_videos: BatchLoader | None) -> None:
        """On rank 0, calibrates the head on held-out videos or else frames, and records its fit to their labels."""
        head, loader, ids = self._trainer.head, of_other_videos or self._loader, self._held_out
        if of_other_videos is not None:
            ids = anchor_positions(loader.flow.num_frames, HELD_OUT_FRAMES)
        ids, frames, _ = self._labels(self._labeller_of(loader, Share()), ids, len(self._rounds))
        if not len(sizes := sizes_of(frames)):
            self._tell({"said": "No held-out frame shows an object, so the instance head is not calibrated."})
            replace(self._record, ap50=None, frames=()).write(self._config.output)
            return
        if not self._scale and usual_size(sizes) < SMALL_OBJECTS * loader.segmenter.inputs().side_px:
            head.calibration = Calibration(tiles=2)
        found = [*map(self._detect, frames)]
        matches = [*map(Matches.of, found, frames)]
        head.calibration = replace(head.calibration, threshold=threshold_for_new_scenes(matches))
        order = sorted(
            (at for at, each in enumerate(matches) if each.num_true),
            key=lambda at: average_precision([matches[at]]),
        )
        shown = [order[place] for place in anchor_positions(len(order), self._config.report.num_samples // 2)]
        for number, at in enumerate(shown):
            kept = [each for each in found[at] if each.confidence >= head.calibration.threshold]
            for url, picture in zip(
                picture_urls(self._config.output, number), _pictures(frames[at], kept), strict=True
            ):
                storage.write_bytes(url, picture)
        names = [(loader.flow.sources([ids[at]])[0], loader.reader.read_image(ids[at])[1]) for at in shown]
        record = replace(self._record, ap50=round(average_precision(matches), 4), frames=names)
        record.write(self._config.output)

    def _labeller_of(self, loader: BatchLoader, share: Share) -> InstanceLabeller:
        def report(done: int, total: int) -> None:
            self._tell({"outlined": done, "total": total})

        return InstanceLabeller(loader, share, self._sam, f"{self._folder}-labels", report)

    def _frames(self, number: int) -> list[int]:
        usable = [each for each in round_frames(self._loader, number) if each not in self._held_out]
        return usable[:ROUND_FRAMES]

    def _settled_record(self) -> InstanceRecord:
        """Chooses the kind of labels and the scale, by the first frames with motion, unless an earlier run has."""
        own = {} if self._share.rank else {0: read_instance_record(self._config.output) or InstanceRecord()}
        record = gathered(own, self._share)[0]
        if record.labels != "components" and record.scale is None:
            ids = self._labeller.with_motion(map(self._frames, range(num_rounds(self._config))))
            agreement, frames = self._labeller.agreement(ids), []
            if record.labels == "sam2" or (agreement is not None and agreement < LEAST_AGREEMENT):
                frames = self._labeller.outlines(ids, 1.0).frames
            is_enough = len(sizes := sizes_of(frames)) >= (1 if record.labels == "sam2" else 2 * MIN_CUTOUTS)
            if record.labels == "sam2" and not is_enough:
                self._tell({"said": NO_OUTLINES})
            record = InstanceRecord(agreement=agreement)
            if is_enough:
                max_zoom = STORED_ENLARGEMENT / float(np.median([each.scale for each in frames]))
                scale = scale_for(sizes, max_zoom, self._loader.segmenter.inputs())
                record = replace(record, labels="sam2", scale=scale)
            if self._share.rank == 0:
                record.write(self._config.output)
        self._tell({"said": record.choice()})
        return record

    def _usable_rounds(self) -> list[int]:
        """Numbers the rounds' frames; there is no round if all of them together have too few objects."""
        numbers = [*range(num_rounds(self._config))]
        if self._scale:
            return [0] * FURTHER_ROUNDS + numbers
        counts = (sum(map(len, self._labeller.components(self._frames(each)).cutouts)) for each in numbers)
        return numbers if any(total >= MIN_CUTOUTS for total in accumulate(counts)) else []

    def _labels(self, labeller: InstanceLabeller, ids: list[int], number: int) -> Labels:
        if self._scale is None:
            return labeller.components(ids)
        return labeller.outlines(ids, tile_zoom(self._scale.tiles), number, self._detect if number else None)

    def _detect(self, frame: LabelledFrame) -> list[Instance]:
        calibration = self._trainer.head.calibration
        view = view_of(self._loader.segmenter, features_at(self._extractor, frame, calibration.tiles))
        return objects_in(frame, [view], calibration)

    def _round(self, number: int, num_steps: int) -> dict[int, list[Sample]]:
        """Computes a round's samples, by their place in the batch. Frames without objects are passed over."""
        size, scale = self._config.batch_size, self._scale
        for of_frames in self._rounds[number:] + self._rounds[:number]:
            ids, frames, cutouts = self._labels(self._labeller, self._frames(of_frames), number)
            if frames and (scale or cutouts):
                break
        else:
            raise GwmError("The frames of these steps show no object: run gwm train with a larger num_steps.")
        num_real = 0 if scale else min(len(frames), ROUND_FRAMES // 2, num_steps * size // 2)

        def drawn(index: int) -> LabelledFrame:
            random = np.random.default_rng([self._config.seed, 2, number, index])
            if scale is None:
                return composite(frames, cutouts, random)
            return scaled_composite(
                frames[index % len(frames)], cutouts, tile_zoom(scale.tiles), scale.side_px, random
            )

        places, samples = self._share.part(range(size)), list[Sample]()
        each_place = -(-min(ROUND_COMPOSITES, num_steps * size) // size)
        own = [index for index in range(num_real + each_place * size) if index % size in places]
        for some in in_lists((index for index in own if index < num_real), size):
            maps = joined(self._loader.batch([ids[index] for index in some]).features)
            targets = (
                cell_targets(frames[index].objects, (2 * maps.shape[2], 2 * maps.shape[3])) for index in some
            )
            samples += map(Sample.of, maps.to(self._loader.device), targets)
        for sample in make_samples(self._extractor, drawn, own[len(samples) :]):
            samples.append(sample)
            self._report(number + len(samples) / len(own) / 2)
        if scale:
            ignore_lookalikes(samples, partial(summed, share=self._share))
        return {place: samples[first :: len(places)] for first, place in enumerate(places)}

    def _report(self, rounds: float) -> None:
        if (done := int(100 * rounds / len(self._rounds))) != self._reported:
            self._tell({"instances": done})
        self._reported = done


def _pictures(frame: LabelledFrame, found: list[Instance]) -> Iterator[bytes]:
    """Yields a JPEG of a frame's labels, in which ignored pixels are dark, and one of the head's objects."""
    objects = np.zeros_like(frame.objects)
    for number, each in enumerate(found, 1):
        objects[each.place][each.mask] = number
    for numbers in (frame.objects, objects):
        picture = overlay_objects(frame.image, np.where(numbers > 0, 1 + numbers % 255, 0).astype(np.uint8))
        picture[numbers == IGNORED] //= 2
        yield encode_jpeg(picture)
