"""The stage that labels frames for the instance head, with components of motion or with SAM 2's objects.

Each rank labels its share of a round's frames on its own device, and all ranks then exchange them. SAM's labels are
stored frame by frame until the training has finished, so that a rerun goes on with the very same ones.
"""

import json
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple, cast

import numpy as np
import torch
from torch import Tensor

from gwm.common.console import say
from gwm.common.errors import GwmError
from gwm.config import TrainConfig
from gwm.formats.instance_record import InstanceRecord, read_instance_record
from gwm.io import storage
from gwm.training.batches import BatchLoader, Share, without_bars
from gwm.training.ranks import gathered
from gwm_model.cores import in_lists, one_thread_each
from gwm_model.detector.labels import Cutout, LabelledFrame, objects_of
from gwm_model.detector.objects import Instance
from gwm_model.detector.sam_labels import (
    Crop,
    Outlined,
    Teacher,
    agreement,
    component_sizes,
    crop_around_motion,
)
from gwm_model.images import Image, digest_of, downscaled_size, resize_image
from gwm_model.learning.pseudo_labels import NO_LABEL
from gwm_model.postprocessing.sam import QUICK_SIDE_PX, Sam, load_sam

ROUND_CROPS = 48
"""The number of frames in a round of which SAM labels one crop each."""
LEAST_AGREEMENT = 0.67
"""With less agreement between components and SAM's objects, SAM teaches; with more, it gains little or loses much."""
COMPARED_AT_ONCE, CLEAR_ERRORS = 16, 3.0
"""The comparison ends early once the agreement is this many standard errors from that limit."""
PASTED_QUANTILE = 0.4
"""SAM's objects with a score below this quantile are not pasted."""

Detector = Callable[[LabelledFrame], list[Instance]]


class Labels(NamedTuple):
    """The instance labels of some frames."""

    ids: list[int]
    frames: list[LabelledFrame]
    cutouts: list[list[Cutout]]
    """The objects that are fit to be pasted, by video."""


def teacher_of(config: TrainConfig, *, may_use: bool) -> Sam | None:
    """Loads SAM 2 if a training may need it, and at its first start records which labels it can have."""
    record, sam = read_instance_record(config.output), None
    labels = record.labels if record else config.instance_labels if may_use else "components"
    try:
        sam = None if labels == "components" else load_sam("cpu", QUICK_SIDE_PX)
    except ValueError as error:
        if record or labels == "sam2":
            raise GwmError(
                f"This training needs SAM 2 for its instance labels. {error} To do without it, train into another "
                "output with instance_labels=components."
            ) from error
        labels = "components"
        say(
            "gwm: warning: the instance head will learn from connected components, and so miss objects that crowd or "
            f"rest, because SAM 2 cannot be used. {error}"
        )
    if record is None:
        InstanceRecord(labels=labels).write(config.output)
    return sam


class InstanceLabeller:
    """One rank's part in labelling frames. Every rank must make the same calls, and gets the same results."""

    def __init__(
        self,
        loader: BatchLoader,
        share: Share,
        sam: Sam | None,
        folder: str,
        report: Callable[[int, int], None],
    ) -> None:
        """`folder` keeps SAM's labels, and `report` is told how many of how many frames SAM has labelled."""
        self.loader, self._share, self._sam, self._folder, self._report = loader, share, sam, folder, report
        self._teachers: dict[str, Teacher] = {}
        """They keep SAM's embeddings of the latest round's crops, for a round that labels these again."""

    def components(self, ids: Sequence[int]) -> Labels:
        """Takes each connected component of the frames' pseudo-labels for one object."""
        own = self._pseudo_labels(ids).items()
        found = gathered({frame_id: objects_of(*each) for frame_id, each in own}, self._share)
        return self._labels({each: found[each] for each in ids if each in found})

    def with_motion(self, of_rounds: Iterable[list[int]]) -> list[int]:
        """Returns the frames in which something moves, of as many rounds as it takes to find ROUND_CROPS of them."""
        found = dict[int, np.ndarray]()
        for ids in of_rounds:
            found |= self._moving(ids)
            if len(found) >= ROUND_CROPS:
                break
        return [*found]

    def agreement(self, ids: Sequence[int]) -> float | None:
        """Returns the share of the moving area whose component is one of SAM's objects; None if nothing moves."""
        crops, rows, share = self._crops(ids), list[tuple[float, float]](), None
        for some in in_lists(crops, COMPARED_AT_ONCE):
            outlined = self._outlined({each: crops[each] for each in some}, 0, None)
            rows += [agreement(crops[each], outlined[each].objects) for each in some]
            agreeing, moving = np.transpose(rows)
            share = round(float(agreeing.sum() / max(moving.sum(), 1e-9)), 3)
            if abs(share - LEAST_AGREEMENT) * moving.sum() > CLEAR_ERRORS * np.linalg.norm(
                agreeing - share * moving
            ):
                break
        return share

    def outlines(
        self, ids: Sequence[int], zoom: float, number: int = 0, detect: Detector | None = None
    ) -> Labels:
        """Lets SAM outline what moves in crops of some of the frames, and what the head of round `number` detects."""
        crops = self._crops(ids)
        outlined, found = self._outlined(crops, number, detect), {}
        least = np.quantile(
            [score for each in outlined.values() for score in each.scores] or [0], PASTED_QUANTILE
        )
        for frame_id, crop in crops.items():
            frame = self._frame(crop, outlined[frame_id])
            good = (at for at, score in enumerate(outlined[frame_id].scores, 1) if score >= least)
            if frame.objects.max() > 0:
                found[frame_id] = frame, frame.cutouts(good, zoom)
        return self._labels(found)

    def _labels(self, found: dict[int, tuple[LabelledFrame, list[Cutout]]]) -> Labels:
        by_video = defaultdict[int, list[Cutout]](list)
        for (_, cutouts), video in zip(found.values(), self.loader.videos_of([*found]).tolist(), strict=True):
            by_video[video] += cutouts
        return Labels([*found], [frame for frame, _ in found.values()], [*filter(None, by_video.values())])

    def _pseudo_labels(self, ids: Sequence[int]) -> dict[int, tuple[Image, np.ndarray]]:
        """Returns the image and the pseudo-label of those of this rank's frames that have one."""
        found = {}
        for some in in_lists(self._share.part(ids), self.loader.config.batch_size):
            batch = self.loader.batch(some)
            for frame_id, image, label in zip(
                some, batch.images, cast("Tensor", batch.pseudo_labels), strict=True
            ):
                if label.min() != NO_LABEL:
                    found[frame_id] = image.permute(1, 2, 0).contiguous().numpy(), label.numpy()
        return found

    def _moving(self, ids: Sequence[int]) -> dict[int, np.ndarray]:
        """Returns those of the frames' pseudo-labels that have a component."""
        own = {at: label for at, (_, label) in self._pseudo_labels(ids).items() if component_sizes(label)}
        labels = gathered(own, self._share)
        return {each: labels[each] for each in ids if each in labels}

    def _crops(self, ids: Sequence[int]) -> dict[int, Crop]:
        """Crops the first frames in which something moves, at the resolution that the flow shards have."""
        loader, sizes = self.loader, defaultdict[int, list[float]](list)
        labels, crops = self._moving(ids), {}
        videos = dict(zip(labels, loader.videos_of([*labels]).tolist(), strict=True))
        for frame_id, label in labels.items():
            sizes[videos[frame_id]] += component_sizes(label)
        for frame_id in self._share.part(chosen := [*labels][:ROUND_CROPS]):
            image, _ = without_bars(frame := loader.reader.read(frame_id), loader.config)
            image = resize_image(image, *downscaled_size(len(image), image.shape[1], 4 * QUICK_SIDE_PX))
            usual, random = float(np.median(sizes[videos[frame_id]])), np.random.default_rng(frame_id)
            crops[frame_id] = crop_around_motion(
                image, labels[frame_id], loader.watched(frame_id, frame), usual, random
            )
        crops = gathered(crops, self._share)
        self._teachers = {
            key: self._teachers[key] for key in map(_key, crops.items()) if key in self._teachers
        }
        return {each: crops[each] for each in chosen}

    def _frame(self, crop: Crop, outlined: Outlined) -> LabelledFrame:
        scale = self.loader.segmenter.inputs().side_px / crop.frame_side_px
        return LabelledFrame(crop.image, outlined.objects, scale=scale)

    def _outlined(self, crops: dict[int, Crop], number: int, detect: Detector | None) -> dict[int, Outlined]:
        sam = cast("Sam", self._sam).to(str(self.loader.device))

        def label(frame_id: int) -> Outlined:
            key = _key((frame_id, crop := crops[frame_id]))
            teacher = self._teachers.setdefault(key, Teacher(sam, crop))
            moving = self._stored(f"{key}-moving", crop, teacher.moving_objects)
            if detect is None:
                return moving
            return self._stored(
                f"{key}-round-{number}",
                crop,
                lambda: teacher.with_resting_objects(moving, detect(self._frame(crop, moving))),
            )

        own, found = self._share.part([*crops]), {}
        self._has_computed = False
        with one_thread_each(torch.device("cpu")) as on_cores:
            for frame_id, outlined in zip(own, on_cores(label, own), strict=True):
                found[frame_id] = outlined
                if self._has_computed:  # reading stored labels is no work to show
                    self._report(len(found) * len(crops) // len(own), len(crops))
        return gathered(found, self._share)

    def _stored(self, name: str, crop: Crop, compute: Callable[[], Outlined]) -> Outlined:
        """Reads a crop's labels, or computes and writes them if they are missing or damaged."""
        url = storage.join(self._folder, f"{name}.bin")
        with suppress(zlib.error):  # zlib has a checksum
            scores, _, pixels = zlib.decompress(storage.read_if_present(url) or b"").partition(b"\n")
            return Outlined(
                np.frombuffer(pixels, np.int32).reshape(crop.moving.shape).copy(), json.loads(scores)
            )
        found, self._has_computed = compute(), True
        storage.write_bytes(
            url, zlib.compress(json.dumps(found.scores).encode() + b"\n" + found.objects.tobytes())
        )
        return found


def _key(of_frame: tuple[int, Crop]) -> str:
    """Names a crop; another round may crop the same frame differently."""
    return f"{of_frame[0]}-{digest_of(of_frame[1].image)}"
