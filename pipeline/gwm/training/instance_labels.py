"""Labels frames for the instance head, with components of motion or with SAM 2's objects.

Each rank labels its share of a round's frames on its own device, and all ranks then exchange them. SAM's labels are
stored frame by frame until the training has finished, so that a rerun goes on with the very same ones.
"""

import json
import math
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple, cast

import numpy as np
import torch
from torch import Tensor

from gwm.common.errors import GwmError
from gwm.config import TrainConfig
from gwm.formats import ownership
from gwm.formats.instance_record import InstanceRecord, read_instance_record
from gwm.io import storage
from gwm.training.batches import BatchLoader, Share, without_bars
from gwm.training.ranks import gathered
from gwm.training.tile_check import MovingFrame
from gwm_model.cores import in_lists, one_thread_each
from gwm_model.detector.labels.components import component_sizes, label_components, motion_probability
from gwm_model.detector.labels.cutouts import PastedObject, cut_out
from gwm_model.detector.labels.image import LabelledImage
from gwm_model.detector.labels.sam import (
    Agreement,
    Crop,
    CropLabeller,
    Outlines,
    agreement,
    crop_around_motion,
    labels_for_scoring,
)
from gwm_model.detector.objects import Instance
from gwm_model.images import Image, digest_of, downscaled_size, resize_image, resize_map
from gwm_model.learning.pseudo_labels import NO_LABEL
from gwm_model.networks.precision import autocast
from gwm_model.postprocessing.sam import QUICK_SIDE_PX, Sam, load_sam


@dataclass(frozen=True, slots=True, kw_only=True)
class LabellingSettings:
    """The tuned values of how much SAM labels, and of when its labels are preferred to components."""

    crops_per_round: int = 48
    """The number of frames in a round of which SAM labels one crop each."""
    max_frame_side_px: int = 4 * QUICK_SIDE_PX
    """Larger frames are shrunk before they are cropped."""
    max_merged_share: float = 0.25
    """SAM's labels are used if more of its objects share a component with another. Near and far ones count alike."""
    max_differing_share: float = 0.33
    """They are also used if they differ in more of the compared area, as where only a part of an animal moves."""
    crops_per_comparison: int = 16
    """The two kinds of labels are compared in groups of this many crops."""
    decisive_z_score: float = 3.0
    """The comparison ends early once these shares are this many standard errors from their limits."""
    min_pasted_quantile: float = 0.4
    """SAM's objects with a score below this quantile are not pasted."""


LABELLING = LabellingSettings()

FrameDetector = Callable[[LabelledImage], list[Instance]]


class Labels(NamedTuple):
    """The instance labels of some frames."""

    frame_ids: list[int]
    frames: list[LabelledImage]
    cutouts: list[list[PastedObject]]
    """The objects that are fit to be pasted, by video."""


def load_sam_for_labels(config: TrainConfig) -> Sam | None:
    """Loads SAM 2 if a training may need it, and at its first start records which labels it was asked for."""
    record = read_instance_record(config.output)
    labels = record.labels if record else config.instance_labels
    try:
        sam = None if labels == "components" else load_sam("cpu", QUICK_SIDE_PX)
    except ValueError as error:
        raise GwmError(
            f"This training needs SAM 2 for its instance labels. {error} To do without it, run gwm train with "
            "instance_labels=components and another output."
        ) from error
    if record is None:
        InstanceRecord(labels=labels).write(config.output)
    return sam


def prefers_sam(total: Agreement) -> bool:
    """Returns whether SAM's objects differ so much from the components that they are better labels."""
    return any(share > limit for share, _, limit in _disagreements([total]))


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
        self._loader = loader
        self._share = share
        self._sam = sam
        self._folder = folder
        self._report = report
        self._crop_labellers: dict[str, CropLabeller] = {}
        """They keep SAM's embeddings of the latest round's crops, for a round that labels these again."""

    def components(self, frame_ids: Sequence[int]) -> Labels:
        """Takes each connected component of the frames' pseudo-labels for one object."""
        of_this_rank = {
            frame_id: label_components(image, pseudo_label)
            for frame_id, (image, pseudo_label) in self._pseudo_labels(frame_ids).items()
        }
        labelled = gathered(of_this_rank, self._share)
        return self._grouped({frame_id: labelled[frame_id] for frame_id in frame_ids if frame_id in labelled})

    def frames_with_motion(self, frames_by_round: Iterable[list[int]]) -> list[int]:
        """Returns the frames in which something moves, of as many rounds as it takes to fill one round's crops."""
        moving: dict[int, np.ndarray] = {}
        for frame_ids in frames_by_round:
            moving |= self._with_motion(frame_ids)
            if len(moving) >= LABELLING.crops_per_round:
                break
        return [*moving]

    def agreement(self, frame_ids: Sequence[int]) -> Agreement:
        """Compares components with SAM's objects in crops of these frames; returns the sums over the crops."""
        crops = self._crops(frame_ids)
        agreements = [Agreement(0.0, 0.0, 0.0)]
        for group in in_lists(crops, LABELLING.crops_per_comparison):
            outlines = self._outlines({frame_id: crops[frame_id] for frame_id in group})
            agreements += [agreement(crops[frame_id], outlines[frame_id].objects) for frame_id in group]
            if _is_decisive(agreements):
                break
        return Agreement(*np.sum(agreements, axis=0).tolist())

    def sam_labels(
        self,
        frame_ids: Sequence[int],
        zoom: float,
        round_number: int = 0,
        detect: FrameDetector | None = None,
    ) -> Labels:
        """Lets SAM outline what moves in crops of some of the frames, and what the head of a round detects there."""
        crops = self._crops(frame_ids)
        outlines = self._outlines(crops, round_number, detect)
        scores = [score for of_crop in outlines.values() for score in of_crop.scores]
        min_pasted_score = np.quantile(scores or [0], LABELLING.min_pasted_quantile)
        labelled = {}
        for frame_id, crop in crops.items():
            frame = self._frame(crop, outlines[frame_id])
            pasted = [
                index for index, score in enumerate(outlines[frame_id].scores) if score >= min_pasted_score
            ]
            if frame.objects.max() > 0:
                labelled[frame_id] = frame, cut_out(frame, pasted, zoom)
        return self._grouped(labelled)

    def sam_labels_for_scoring(self, frame_ids: Sequence[int]) -> Labels:
        """Lets SAM outline only what moves, so that the head has no say in the labels by which it is scored."""
        crops = self._crops(frame_ids)
        outlines = self._outlines(crops)
        frames = [
            self._frame(crop, labels_for_scoring(crop, outlines[frame_id]))
            for frame_id, crop in crops.items()
        ]
        return Labels([*crops], frames, cutouts=[])

    def moving_frames(self, frame_ids: Sequence[int]) -> list[MovingFrame]:
        """Returns those of the frames in which something moves, at the resolution that the flow shards have."""
        frames = []
        for frame_id, pseudo_label in self._with_motion(frame_ids).items():
            image, watched = self._stored_frame(frame_id)
            within = None if watched is None else resize_map(watched, image.shape[:2]) > 0.5
            frames.append(MovingFrame(image, motion_probability(pseudo_label, image) > 0.5, within))
        return frames

    def _grouped(self, labelled: dict[int, tuple[LabelledImage, list[PastedObject]]]) -> Labels:
        videos = self._loader.videos_of([*labelled]).tolist()
        cutouts_by_video = defaultdict[int, list[PastedObject]](list)
        for (_, cutouts), video in zip(labelled.values(), videos, strict=True):
            cutouts_by_video[video] += cutouts
        frames = [frame for frame, _ in labelled.values()]
        return Labels([*labelled], frames, [cutouts for cutouts in cutouts_by_video.values() if cutouts])

    def _pseudo_labels(self, frame_ids: Sequence[int]) -> dict[int, tuple[Image, np.ndarray]]:
        """Returns the image and the pseudo-label of those of this rank's frames that have one."""
        labelled = {}
        for batch_ids in in_lists(self._share.part(frame_ids), self._loader.config.batch_size):
            for ids, batch in self._loader.batch_by_shape(batch_ids):
                pseudo_labels = cast("Tensor", batch.pseudo_labels)
                for frame_id, image, pseudo_label in zip(ids, batch.images, pseudo_labels, strict=True):
                    if pseudo_label.min() != NO_LABEL:
                        labelled[frame_id] = self._in_usual_shape(image, pseudo_label)
        return labelled

    def _in_usual_shape(self, image: Tensor, pseudo_label: Tensor) -> tuple[Image, np.ndarray]:
        """Stretches a frame and its pseudo-label to the usual shape, since all of the head's samples share batches."""
        shapes = self._loader.shapes
        pixels = resize_image(image.permute(1, 2, 0).contiguous().numpy(), *shapes.usual_input)
        label = resize_map(pseudo_label.numpy(), shapes.usual_mask)
        return pixels, label.round().astype(np.int8)

    def _with_motion(self, frame_ids: Sequence[int]) -> dict[int, np.ndarray]:
        """Returns those of the frames' pseudo-labels that have a component."""
        of_this_rank = {
            frame_id: pseudo_label
            for frame_id, (_, pseudo_label) in self._pseudo_labels(frame_ids).items()
            if component_sizes(pseudo_label)
        }
        pseudo_labels = gathered(of_this_rank, self._share)
        return {frame_id: pseudo_labels[frame_id] for frame_id in frame_ids if frame_id in pseudo_labels}

    def _crops(self, frame_ids: Sequence[int]) -> dict[int, Crop]:
        """Crops the first frames in which something moves."""
        pseudo_labels = self._with_motion(frame_ids)
        videos = dict(zip(pseudo_labels, self._loader.videos_of([*pseudo_labels]).tolist(), strict=True))
        sizes_by_video = defaultdict[int, list[float]](list)
        for frame_id, pseudo_label in pseudo_labels.items():
            sizes_by_video[videos[frame_id]] += component_sizes(pseudo_label)
        chosen = [*pseudo_labels][: LABELLING.crops_per_round]
        of_this_rank = {
            frame_id: self._crop(frame_id, pseudo_labels[frame_id], sizes_by_video[videos[frame_id]])
            for frame_id in self._share.part(chosen)
        }
        crops = gathered(of_this_rank, self._share)
        names = {_crop_name(frame_id, crop) for frame_id, crop in crops.items()}
        self._crop_labellers = {name: kept for name, kept in self._crop_labellers.items() if name in names}
        return {frame_id: crops[frame_id] for frame_id in chosen}

    def _crop(self, frame_id: int, pseudo_label: np.ndarray, sizes_in_video: Sequence[float]) -> Crop:
        """Crops a frame at the resolution that the flow shards have."""
        image, watched = self._stored_frame(frame_id)
        typical_size = float(np.median(sizes_in_video))
        return crop_around_motion(image, pseudo_label, watched, typical_size, np.random.default_rng(frame_id))

    def _stored_frame(self, frame_id: int) -> tuple[Image, np.ndarray | None]:
        """Returns a frame of the flow shards without letterboxing, and its region of interest, if it has one."""
        frame = self._loader.reader.read(frame_id)
        image, _ = without_bars(frame, self._loader.config)
        height, width = image.shape[:2]
        image = resize_image(image, *downscaled_size(height, width, LABELLING.max_frame_side_px))
        return image, self._loader.region_of_interest(frame_id, frame)

    def _frame(self, crop: Crop, outlines: Outlines) -> LabelledImage:
        scale = self._loader.segmenter.inputs().side_px / crop.frame_side_px
        return LabelledImage.of_masks(crop.image, outlines.objects, scale)

    def _outlines(
        self, crops: dict[int, Crop], round_number: int = 0, detect: FrameDetector | None = None
    ) -> dict[int, Outlines]:
        """Returns SAM's labels of some crops. Those that an earlier run has stored are read."""
        sam = cast("Sam", self._sam).to(str(self._loader.device))
        rank_ids = self._share.part([*crops])
        names = {frame_id: _crop_name(frame_id, crops[frame_id]) for frame_id in rank_ids}
        for frame_id, name in names.items():
            self._crop_labellers.setdefault(name, CropLabeller(sam, crops[frame_id]))
        last_step = "moving" if detect is None else f"round-{round_number}"
        computed_urls = []

        def url_of(name: str, step: str) -> str:
            return storage.join(self._folder, f"{name}-{step}.bin")

        def stored(frame_id: int, step: str, compute: Callable[[], Outlines]) -> Outlines:
            url = url_of(names[frame_id], step)
            outlines = _read_outlines(url, crops[frame_id])
            if outlines is None:
                with autocast(self._loader.device, self._loader.config.precision):
                    outlines = compute()
                _write_outlines(url, outlines)
                computed_urls.append(url)
            return outlines

        def label(frame_id: int) -> Outlines:
            labeller = self._crop_labellers[names[frame_id]]
            moving = stored(frame_id, "moving", labeller.moving_objects)
            if detect is None:
                return moving
            frame = self._frame(crops[frame_id], moving)
            return stored(frame_id, last_step, lambda: labeller.with_resting_objects(moving, detect(frame)))

        if self._loader.device.type != "cpu":  # on CPUs, each core embeds its own crops
            unlabelled = [name for name in names.values() if not storage.exists(url_of(name, last_step))]
            with autocast(self._loader.device, self._loader.config.precision):
                CropLabeller.embed_together([self._crop_labellers[name] for name in unlabelled])
        of_this_rank = {}
        with one_thread_each(torch.device("cpu")) as on_cores:
            for frame_id, outlines in zip(rank_ids, on_cores(label, rank_ids), strict=True):
                of_this_rank[frame_id] = outlines
                if computed_urls:  # reading stored labels is no work to show
                    self._report(len(of_this_rank) * len(crops) // len(rank_ids), len(crops))
        return gathered(of_this_rank, self._share)


class _Disagreement(NamedTuple):
    """One way in which components fail, as measured on some crops."""

    share: float
    standard_error: float
    limit: float

    @staticmethod
    def of(parts: np.ndarray, wholes: np.ndarray, limit: float) -> "_Disagreement":
        """Estimates a share from its numerator and denominator in each crop."""
        if not wholes.any():
            return _Disagreement(0.0, math.inf, limit)
        share = parts.sum() / wholes.sum()
        return _Disagreement(share, float(np.linalg.norm(parts - share * wholes) / wholes.sum()), limit)


def _disagreements(of_crops: Sequence[Agreement]) -> tuple[_Disagreement, _Disagreement]:
    """Returns the share of SAM's objects that the components merge, and that of the area in which the two differ."""
    matching, differing, too_small, objects, merged = np.array(of_crops, float).T
    judged = matching + differing
    if too_small.sum() > judged.sum():  # the few larger components are not typical, and must not decide
        judged = judged + too_small
    return (
        _Disagreement.of(merged, objects, LABELLING.max_merged_share),
        _Disagreement.of(differing, judged, LABELLING.max_differing_share),
    )


def _is_decisive(agreements: Sequence[Agreement]) -> bool:
    """Returns whether more crops are unlikely to change what `prefers_sam` says of these."""
    above = []
    below = []
    for share, standard_error, limit in _disagreements(agreements):
        margin = LABELLING.decisive_z_score * standard_error
        above.append(share > limit + margin)
        below.append(share < limit - margin)
    return any(above) or all(below)


def _crop_name(frame_id: int, crop: Crop) -> str:
    """Names a crop; another round may crop the same frame differently."""
    return f"{frame_id}-{digest_of(crop.image)}"


def _read_outlines(url: str, crop: Crop) -> Outlines | None:
    """Reads a crop's stored labels; None if they are missing, or damaged by zlib's checksum."""
    try:
        content = zlib.decompress(storage.read_if_present(url) or b"")
    except zlib.error:
        return None
    scores, _, pixels = content.partition(b"\n")
    return Outlines(np.frombuffer(pixels, np.int32).reshape(crop.moving.shape).copy(), json.loads(scores))


def _write_outlines(url: str, outlines: Outlines) -> None:
    content = json.dumps(outlines.scores).encode() + b"\n" + outlines.objects.tobytes()
    ownership.write_bytes(url, zlib.compress(content), ownership.proven)
