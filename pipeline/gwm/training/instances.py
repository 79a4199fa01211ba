"""Trains the instance head after the segmenter, on the same frames and pseudo-labels, and on composites of them.

Training goes in rounds. Each takes the next frames that the segmenter was trained on, cuts out their objects and makes
new composites. So memory is that of one round, and more steps see more of the dataset. A round follows from the seed
and its number, and each of its samples belongs to one place of the batch. So a resumed training is exact, and each rank
prepares only the samples of its own places.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from itertools import chain, islice
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed
from torch import Tensor

from gwm.config import TrainConfig
from gwm.formats.checkpoints import Checkpoints, TrainingState, from_bytes
from gwm.io import storage
from gwm.training.batches import BatchLoader, Share
from gwm.training.ranks import Ranks
from gwm_model.cores import one_thread_each
from gwm_model.learning.instance_composites import composite
from gwm_model.learning.instance_labels import Cutout, LabelledFrame, objects_of
from gwm_model.learning.instance_loss import InstanceLoss, cell_targets
from gwm_model.learning.pseudo_labels import NO_LABEL
from gwm_model.networks.heads import joined
from gwm_model.networks.instance_head import InstanceHead
from gwm_model.networks.precision import autocast, inference_precision

FOLDER = "instances"
"""In a training's output, until it has finished: the checkpoints of the instance head."""
ROUND_DRAWS = 2400
"""A round lasts for about this many samples, which is 300 steps of the default batch size."""
ROUND_FRAMES, ROUND_COMPOSITES = 256, 256
"""Objects are cut from the first number of frames. Up to half of these are trained on, beside the composites."""
MIN_CUTOUTS = 8
"""With fewer objects to paste in the first round, no head is trained."""
LEARNING_RATE, WEIGHT_DECAY, MAX_GRADIENT_NORM, DROPOUT = 3e-3, 0.05, 2.0, 0.2
NO_OBJECTS = (
    "No instance head was trained, because the pseudo-labels show too few whole, moving objects. With this model, "
    "gwm segment with write_objects=true takes the connected components of each mask. Train on videos in which objects "
    "move apart from each other, and lie wholly inside the frame."
)


class Sample(NamedTuple):
    """One training example for the instance head: an image's backbone features, and its box and objectness targets."""

    maps: Tensor
    """The backbone's features [i, j, C] in float16."""
    targets: Tensor


def _num_steps(config: TrainConfig) -> int:
    return config.num_steps if config.instance_steps is None else config.instance_steps


def num_rounds(config: TrainConfig) -> int:
    """Returns the number of rounds in which the instance head is trained."""
    return max(1, _num_steps(config) * config.batch_size // ROUND_DRAWS)


def round_frames(loader: BatchLoader, number: int) -> list[int]:
    """Returns the ids of the frames from which one round cuts its objects."""
    config = loader.config
    first = number * config.num_steps // num_rounds(config)
    steps = min(config.num_steps - first, -(-ROUND_DRAWS // config.batch_size))
    drawn = chain.from_iterable(islice(loader.frame_ids(config.batch_size, first), steps))
    return [*dict.fromkeys(drawn)][:ROUND_FRAMES]


class InstanceTraining:
    """One rank's training of the instance head, from its newest checkpoint on."""

    def __init__(self, loader: BatchLoader, ranks: Ranks, report: Callable[[float], None]) -> None:
        """Builds the head and its optimiser, and resumes from any checkpoint; `report` is told the fraction done."""
        self._loader, self._share, self._report = loader, ranks.share, report
        self._config = config = loader.config
        self.num_steps, self._num_rounds = _num_steps(config), num_rounds(config)
        with torch.random.fork_rng([]):
            torch.manual_seed(config.seed)
            self.head = InstanceHead(sum(loader.segmenter.backbone.channels))  # type: ignore[union-attr]
        self.head.to(loader.device, memory_format=torch.channels_last)  # type: ignore[call-overload]
        self._optimizer = torch.optim.AdamW(self.head.parameters(), LEARNING_RATE, weight_decay=WEIGHT_DECAY)
        # An extended training draws other frames, and so must not find these checkpoints.
        self._checkpoints = Checkpoints(storage.join(config.output, FOLDER, str(config.num_steps)))
        checkpoint, _ = ranks.newest_checkpoint(self._checkpoints)
        self.state = (
            from_bytes(checkpoint.content, self.head, self._optimizer) if checkpoint else TrainingState()
        )
        self._module = ranks.wrap(InstanceLoss(self.head))

    def batches(self) -> Iterator[list[Tensor]]:
        """Yields this rank's features and targets of each step that is left; none if there are too few objects."""
        size = self._config.batch_size
        for number in range(self._num_rounds):
            start, stop = (each * self.num_steps // self._num_rounds for each in (number, number + 1))
            if self.state.step >= stop:
                continue
            if not (samples := self._round(number, stop - start)):
                return
            for step in range(self.state.step, stop):
                random = np.random.default_rng([self._config.seed, 1, step])
                drawn = random.random(size)
                kept = random.random((size, 1, 1, self.head.stem.in_channels), np.float32) > DROPOUT
                own = [samples[place][int(drawn[place] * len(samples[place]))] for place in samples]
                maps, targets = (torch.stack(each).to(self._loader.device) for each in zip(*own, strict=True))
                dropout = torch.from_numpy(kept[[*samples]] / np.float32(1 - DROPOUT)).to(maps.device)
                yield [(maps.float() * dropout).permute(0, 3, 1, 2), targets]
                self._report((number + (1 + (step + 1 - start) / (stop - start)) / 2) / self._num_rounds)
            del samples

    def step(self, batch: Sequence[Tensor]) -> None:
        """Updates the head once. The rate rises for a tenth of the steps, and falls to zero in the last 70 %."""
        step, steps = self.state.step, self.num_steps
        rate = LEARNING_RATE * min(1.0, (step + 1) / (0.1 * steps), (steps - step) / (0.7 * steps))
        self._optimizer.param_groups[0]["lr"] = rate
        self._optimizer.zero_grad()
        self._module(*batch).backward()
        if torch.nn.utils.clip_grad_norm_(self.head.parameters(), MAX_GRADIENT_NORM).isfinite():
            self._optimizer.step()
        self.state.step += 1

    def write_checkpoint(self) -> None:
        """On rank 0, writes the head and its optimiser, which are the same on all ranks."""
        if self._share.rank == 0 and self.state.step:
            self._checkpoints.write(self.head, self._optimizer, self.state)

    def _round(self, number: int, num_steps: int) -> dict[int, list[Sample]]:
        """Computes features and targets of real and copy-paste images for `num_steps` steps, keyed by batch index."""
        size = self._config.batch_size
        ids, frames, cutouts = self._labelled_frames(number)
        if not frames or (number == 0 and sum(map(len, cutouts)) < MIN_CUTOUTS):
            return {}
        each_place = -(-min(ROUND_COMPOSITES, num_steps * size) // size)
        num_real = min(len(frames), ROUND_FRAMES // 2, num_steps * size // 2)
        precision = inference_precision(self._loader.segmenter, self._loader.device, self._config.precision)

        @torch.no_grad()
        def made(index: int) -> Sample:
            if index < num_real:
                frame, features = frames[index], self._loader.batch([ids[index]], 0, Share()).features
            else:
                frame = composite(
                    frames, cutouts, np.random.default_rng([self._config.seed, 2, number, index])
                )
                pixels = torch.from_numpy(frame.image).permute(2, 0, 1)[None].to(self._loader.device)
                with autocast(self._loader.device, precision):
                    features = self._loader.segmenter.features(pixels / 255.0)
            maps = joined(features)[0].permute(1, 2, 0).half().contiguous().cpu()
            return Sample(
                maps, torch.from_numpy(cell_targets(frame.objects, (2 * len(maps), 2 * maps.shape[1])))
            )

        places = self._share.part(range(size))
        own = [index for index in range(num_real + each_place * size) if index % size in places]
        samples = {index: made(index) for index in own if index < num_real}  # the loader has its own threads
        others = own[len(samples) :]
        with one_thread_each(self._loader.device) as on_cores:
            for index, sample in zip(others, on_cores(made, others), strict=True):
                samples[index] = sample
                self._report((number + len(samples) / len(own) / 2) / self._num_rounds)
        return {place: [samples[index] for index in own if index % size == place] for place in places}

    def _labelled_frames(self, number: int) -> tuple[list[int], list[LabelledFrame], list[list[Cutout]]]:
        """Returns the frame ids, instance label maps and cut-out objects (by video) for one round of training."""
        loader, ids, found = self._loader, round_frames(self._loader, number), {}
        for frame_id in self._share.part(ids):
            self._report(number / self._num_rounds)
            batch = loader.batch([frame_id], 0, Share())
            if (
                batch.pseudo_labels is not None
                and (label := batch.pseudo_labels[0].numpy()).min() != NO_LABEL
            ):
                found[frame_id] = objects_of(batch.images[0].permute(1, 2, 0).contiguous().numpy(), label)
        if self._share.world_size > 1:
            of_ranks = [found] * self._share.world_size
            torch.distributed.all_gather_object(of_ranks, found)
            found = {frame_id: each for of_rank in of_ranks for frame_id, each in of_rank.items()}
        ids, by_video = [each for each in ids if each in found], defaultdict[int, list[Cutout]](list)
        for frame_id, video in zip(ids, loader.videos_of(ids).tolist(), strict=True):
            by_video[video] += found[frame_id][1]
        return ids, [found[each][0] for each in ids], [*filter(None, by_video.values())]
