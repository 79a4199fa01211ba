"""The two inference stages: `SegmentImages` calls `predict`, and `RefineMasks` calls `postprocess`.

A worker on a CPU does both in the first stage. Beside a GPU they run apart, so that Ray scales each by itself;
after the decoder, the second one only enlarges masks and encodes them.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cached_property, lru_cache
from itertools import groupby
from typing import Any

import cv2
import numpy as np
import torch

from gwm.common import storage
from gwm.common.console import Progress
from gwm.common.errors import UnitError
from gwm.common.torch_setup import keep_memory, set_up_torch
from gwm.config import SegmentConfig
from gwm.datasets.masks import MaskRow, decode_mask, encode_edges, encode_mask
from gwm.datasets.model import check_refinement, open_object_finder, read_cached_logits
from gwm.datasets.units import Chunk, LoadedImages, Regions
from gwm.job import Job
from gwm.media.images import Mask
from gwm.media.pictures import encode_png
from gwm.recordings.cameras import is_direct, is_quick
from gwm.recordings.students import load_student
from gwm.roi import RegionsOfInterest
from gwm.stage import Stage
from gwm.stages.write_overlay import encode_part
from gwm_model.cores import on_all_cores
from gwm_model.images import Downscaled, as_pixels
from gwm_model.inference.object_finder import ObjectFinder, VideoDecision
from gwm_model.inference.student import Student
from gwm_model.networks.precision import precision_on
from gwm_model.postprocessing.components import separate_objects
from gwm_model.postprocessing.matting import soft_edges
from gwm_model.postprocessing.postprocess import NetworkOutput, Prediction, postprocess, quality_of

QUICK_MODEL_USED = (
    "gwm: some inputs get their masks from a quick model, which was learned in seconds from fixed cameras. gwm adapt "
    "learns a better one from them: give it as model=, with a new output."
)
PASSES = 2.3
"""The work on an image, in passes through the network: itself, its crop, and postprocessing."""
OPACITIES = 16
"""Steps from nothing to opaque, so that the edges of an object take few bytes."""


def finder_of(job: Job[SegmentConfig], device: str, num_threads: int) -> ObjectFinder:
    """The job's model on a worker's device."""
    config, model, output = job.config, job.model, job.output
    if model is None:
        raise ValueError("segmenting needs a model")
    set_up_torch(num_threads, device)
    if config.precision == "auto" and not output.record.auto_int8:
        config = replace(config, precision=precision_on(device, "auto"))
    finder = open_object_finder(config, model, device)
    if model.url == storage.join(output.url, "model") and tuple(config.input_scales) == (1.0,):
        finder = replace(finder, cached_logits=read_cached_logits(model.url))
    return finder


class SegmentImages(Stage[Chunk, Chunk]):
    """Gives a chunk the masks of its images, as run lengths at their sources' sizes."""

    has_network = True

    def __init__(self, job: Job[SegmentConfig]) -> None:
        self._job, self._config = job, job.config
        self._num_images = self._num_passes = 0

    def load(self, device: str, num_threads: int) -> None:
        """Loads the segmenter."""
        set_up_torch(num_threads, device)
        self._device, self._num_threads = device, num_threads
        if not is_direct(self._job):  # else students may do all
            self._finder = self._load_finder()
        self._notes = [QUICK_MODEL_USED] if is_quick(str(self._config.model)) else []
        self._decided: tuple[tuple[str, int], dict[int, VideoDecision]] = ("", 0), {}
        """The last window of a video, and what the object is in its shots: the window's other chunks need it too."""
        self._student, self._roi = (
            lru_cache(maxsize=1)(_for_inference),
            RegionsOfInterest.of(self._job.output),
        )

    @cached_property
    def _finder(self) -> ObjectFinder:
        return self._load_finder()

    def _load_finder(self) -> ObjectFinder:
        return replace(finder_of(self._job, self._device, self._num_threads), progress=self._count)

    def _count(self, num_passes: int) -> None:
        """On CPUs, a chunk takes most of a minute."""
        self._num_passes += num_passes
        Progress.within_unit(self._num_passes / (PASSES * self._num_images))

    def work(self, unit: Chunk) -> Iterator[Chunk]:
        """The chunk with `masks` instead of its images; or with `regions`, for `RefineMasks`."""
        unit.notes = [*unit.notes, *(() if unit.is_direct else self._notes)]
        try:
            self._add_regions(unit)
            if not self._config.refines_apart:
                add_masks(unit, self._config, self._roi)
        except FloatingPointError as error:
            raise UnitError(str(error)) from error
        if unit.student:
            Progress.within_unit(1.0, unit.unit)
        yield unit

    def _add_regions(self, chunk: Chunk) -> None:
        """Gives a chunk the network's outputs, and drops what only the network needs."""
        loaded = images_of(chunk)
        self._num_images, self._num_passes = len(loaded.errors), 0
        outputs = self._predict(chunk, loaded)
        written = slice(None if self._config.write_segments else 0)
        chunk.regions = Regions(
            masks=[each.regions.numpy()[written] for each in outputs],
            object_probability=[each.probability.numpy() for each in outputs],
        )
        config = self._config
        is_read = (
            not config.refine.uses_decoder(still=not chunk.is_video)
            or config.write_segments
            or config.write_alpha
        )
        pictures = loaded.pictures if is_read else []
        frames = loaded.images if chunk.is_direct and chunk.look else None
        chunk.loaded = LoadedImages(
            images=frames, sizes_px=loaded.sizes_px, errors=loaded.errors, pictures=pictures
        )

    def _predict(self, chunk: Chunk, loaded: LoadedImages) -> list[NetworkOutput]:
        """The network's outputs for a chunk's readable images."""
        images, watched = loaded.decoded or loaded.pictures, _watched(chunk, self._roi)
        if loaded.images is None:
            return self._finder.predict(images, loaded.resized, within=watched)
        if chunk.student is not None:
            return self._student(chunk.student, self._device).predict(loaded.frames)
        outputs = list[NetworkOutput]()
        for own, decision in self._decisions(chunk, loaded):
            flow = loaded.flow and loaded.flow.pick(own)
            outputs += self._finder.predict(
                images[own], loaded.frames[own], decision=decision, flow=flow, within=watched[own]
            )
        return outputs

    def _decisions(self, chunk: Chunk, loaded: LoadedImages) -> Iterator[tuple[slice, VideoDecision]]:
        """A chunk's frames in order, in groups in which the same regions are the object."""
        if loaded.frames and not self._finder.needs_anchors:
            yield slice(None), VideoDecision.second_region(self._finder.device)
            return
        stop = 0
        for shot, frames in groupby(loaded.shots):
            start, stop = stop, stop + len([*frames])
            yield slice(start, stop), self._decision(chunk, loaded, shot)

    def _decision(self, chunk: Chunk, loaded: LoadedImages, shot: int) -> VideoDecision:
        """Decides by a shot's anchors which regions are its object."""
        window = chunk.video, chunk.window_start
        if self._decided[0] != window:
            self._decided = window, {}
        decisions = self._decided[1]
        if shot not in decisions and loaded.anchors is not None:
            anchors = loaded.anchors[np.equal(loaded.anchor_shots, shot)]
            decisions[shot] = self._finder.decide_by_anchors(torch.from_numpy(anchors))
        return decisions[shot]


class RefineMasks(Stage[Chunk, Chunk]):
    """Postprocesses a chunk on a CPU. GwmError: the CRF is asked for and not installed."""

    def __init__(self, job: Job[SegmentConfig]) -> None:
        self._config, self._roi = job.config, RegionsOfInterest.of(job.output)

    def work(self, unit: Chunk) -> Iterator[Chunk]:
        """The chunk with `masks` instead of its images and regions."""
        check_refinement(self._config.refine)
        keep_memory()
        add_masks(unit, self._config, self._roi)
        yield unit


def _for_inference(url: str, device: str) -> Student:
    student = load_student(url, device)
    if student.camera is not None:  # distilled ones keep the rounding that begun outputs have
        student.network.fuse()
    return student


def images_of(chunk: Chunk) -> LoadedImages:
    """The images that `LoadChunk` has given a chunk."""
    if chunk.loaded is None:
        raise ValueError("a chunk must be loaded first")
    return chunk.loaded


def add_masks(chunk: Chunk, config: SegmentConfig, roi: RegionsOfInterest) -> None:
    """Replaces a chunk's images and regions by its masks."""
    if chunk.regions is None:
        raise ValueError("a chunk must be segmented first")
    loaded = images_of(chunk)
    # A student has learned the edges too.
    is_refined = chunk.student is not None or config.refine.uses_decoder(still=not chunk.is_video)
    outputs = [
        NetworkOutput(
            torch.from_numpy(regions), torch.empty(0), torch.from_numpy(probability), is_refined=is_refined
        )
        for regions, probability in zip(chunk.regions.masks, chunk.regions.object_probability, strict=True)
    ]
    chunk.masks = chunk_masks(chunk, loaded, outputs, loaded.pictures, config, _watched(chunk, roi))
    if chunk.look and loaded.images is not None:
        chunk.overlay = encode_part(loaded.images, loaded.readable(chunk.masks), chunk.look)
    chunk.loaded = chunk.regions = None
    if config.write_objects and not chunk.is_video:  # those of videos are numbered when all masks are there
        chunk.masks = [
            row if row.error else replace(row, **object_columns(_pixels(row))) for row in chunk.masks
        ]


def _watched(chunk: Chunk, roi: RegionsOfInterest) -> list[Mask | None]:
    loaded = images_of(chunk)
    names = loaded.readable([*chunk.names] * (len(loaded.errors) if chunk.is_video else 1))
    return [*map(roi.watched, names, loaded.readable(loaded.sizes_px))]


def chunk_masks(
    chunk: Chunk,
    loaded: LoadedImages,
    outputs: Sequence[NetworkOutput],
    images: Sequence[Downscaled],
    config: SegmentConfig,
    watched: Sequence[Mask | None] = (),
) -> list[MaskRow]:
    """The rows of a chunk's images in their order, with the error of each image that could not be read."""
    sizes_px = loaded.readable(loaded.sizes_px)
    if chunk.is_direct:
        columns = iter(
            [*on_all_cores(lambda each: student_columns(*each), zip(outputs, sizes_px, watched, strict=True))]
        )
    else:
        columns = object_masks(outputs, sizes_px, images, config, watched)
    rows: list[MaskRow] = []
    for number, error in enumerate(loaded.errors):
        source = chunk.names[0 if chunk.is_video else number]
        frame_index = int(chunk.frame_index[number]) if chunk.is_video else None
        values = {"error": error} if error else next(columns)
        rows.append(MaskRow(source=source, frame_index=frame_index, **values))
    return rows


def object_masks(
    outputs: Sequence[NetworkOutput],
    sizes_px: Sequence[tuple[int, int]],
    images: Sequence[Downscaled],
    config: SegmentConfig,
    watched: Sequence[Mask | None] = (),
) -> Iterator[dict[str, Any]]:
    """Postprocesses images on all cores, and gives the columns of their rows; `images` may be empty if not needed.

    Each mask stays within what is `watched` of its image.
    """
    device = "cuda" if config.placement.segment_images.num_gpus else "cpu"

    def columns_of(index: int) -> dict[str, Any]:
        image = as_pixels(images[index]) if images and config.loads_pictures else None
        prediction = postprocess(
            outputs[index],
            sizes_px[index],
            image,
            config.refine,
            with_regions=config.write_segments,
            device=device,
            within=watched[index] if watched else None,
        )
        columns = mask_columns(prediction)
        if config.write_alpha and image is not None:
            small = cv2.resize(prediction.probability, image.shape[1::-1], interpolation=cv2.INTER_AREA) > 0.5
            steps = np.rint(soft_edges(image, small) * (OPACITIES - 1))
            columns["alpha_png"] = encode_png(steps.astype(np.uint8) * (255 // (OPACITIES - 1)))
        if prediction.regions is not None:
            nearest = prediction.regions.argmax(0)
            columns["segments_rle"] = [
                encode_mask(nearest == number) for number in range(len(prediction.regions))
            ]
        return columns

    return iter([*on_all_cores(columns_of, range(len(outputs)))])


def mask_columns(prediction: Prediction) -> dict[str, Any]:
    """The columns that every row with a mask has."""
    mask = prediction.mask
    return {
        "height_px": mask.shape[0],
        "width_px": mask.shape[1],
        "mask_rle": encode_mask(mask),
        "area_fraction": np.count_nonzero(mask) / mask.size,
        "quality": prediction.quality,
    }


def student_columns(output: NetworkOutput, size_px: tuple[int, int], watched: Mask | None) -> dict[str, Any]:
    """As `mask_columns` after `postprocess`, but only the columns with something in them are enlarged."""
    probability = output.probability.numpy()
    levels = cv2.convertScaleAbs(cv2.transpose(probability), alpha=255)
    (height, width), edges = size_px, np.zeros(0, np.int64)
    if len(marked := np.flatnonzero(levels.max(1) > 127)):
        step = len(levels) // math.gcd(len(levels), width)  # there, borders of both grids meet
        start, stop = (
            max(0, marked[0] - 1) // step * step,
            min(len(levels), (marked[-1] + 1) // step * step + step),
        )
        left, right = start * width // len(levels), stop * width // len(levels)
        columns = cv2.resize(levels[start:stop], (height, right - left)) > 127
        if watched is not None:
            columns &= cv2.transpose(watched[:, left:right].view(np.uint8)).view(np.bool_)
        edges = left * height + np.flatnonzero(np.diff(columns.ravel(), prepend=False, append=False))
    rle, area = encode_edges(edges, height, width), int((edges[1::2] - edges[::2]).sum())
    return {
        "height_px": size_px[0],
        "width_px": size_px[1],
        "mask_rle": rle,
        "area_fraction": area / (size_px[0] * size_px[1]),
        "quality": quality_of(probability) if area else 0.0,
    }


def _pixels(row: MaskRow) -> Mask:
    return decode_mask(row.mask_rle or b"", row.height_px or 0, row.width_px or 0)


def object_columns(mask: Mask) -> dict[str, Any]:
    """The separate objects of a photograph: the components of its mask, the largest first."""
    rles = [*map(encode_mask, separate_objects(mask))]
    return {"object_ids": [*range(1, len(rles) + 1)], "objects_rle": rles}
