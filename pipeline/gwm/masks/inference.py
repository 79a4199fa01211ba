"""Batch inference: runs the segmentation network on a chunk of images, and turns its outputs into mask records."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import groupby
from typing import Any, cast

import numpy as np
import torch

from gwm.common.console import Progress
from gwm.common.torch_setup import set_up_torch
from gwm.config import SegmentConfig
from gwm.engine.job import Job
from gwm.engine.resources import torch_device
from gwm.formats.masks import encode_mask, frame_path, instance_columns, mask_columns
from gwm.formats.model import Model, open_predictor, read_cached_logits
from gwm.formats.objects import without_ids
from gwm.io import storage
from gwm.masks.chunks import (
    Chunk,
    LoadedChunk,
    LoadedImages,
    MaskedChunk,
    PredictedChunk,
    Regions,
    VideoChunk,
    rows_of,
    watched_regions,
)
from gwm.masks.flagged import AT_OBJECT_LIMIT, UNFAMILIAR
from gwm.media.images import Mask
from gwm.media.pictures import encode_png
from gwm.roi import RegionsOfInterest
from gwm_model.cores import on_all_cores
from gwm_model.detector.appearance import appearances_of
from gwm_model.detector.interface import DetectorOutput, ModelOutput, NoObjects
from gwm_model.detector.objects import MAX_OBJECTS
from gwm_model.images import Downscaled, Image, as_pixels, resize_map
from gwm_model.inference.postprocess import NetworkOutput, postprocess
from gwm_model.inference.predictor import Predictor, VideoPredictor
from gwm_model.inference.video_decision import VideoDecision
from gwm_model.networks.precision import precision_on
from gwm_model.postprocessing.matting import soft_edges

PASSES = 2.3
"""Estimated cost of one image in forward passes, for progress: the image, its crop, and postprocessing."""
TILES_AT_ONCE = 512
"""Images with about so many tiles in all are decoded together, and share batches."""
OPACITIES = 16
"""Number of alpha levels in `alpha_png`; few levels keep soft edges small when compressed."""


def predictor_of(job: Job[SegmentConfig], device: str, num_threads: int) -> Predictor:
    """Loads the job's model onto a worker's device."""
    config, model, output = job.config, job.model, job.output
    if model is None:
        raise ValueError("segmenting needs a model")
    set_up_torch(num_threads, device)
    if config.precision == "auto" and not output.record.settings.allows_int8:
        config = replace(config, precision=precision_on(device, "auto"))
    predictor = open_predictor(config, model, device).with_options(
        with_instances=config.write_objects, stills_as_frames=output.record.settings.prepares_stills_as_frames
    )
    if model.url == storage.join(output.url, "model") and tuple(config.input_scales) == (1.0,):
        predictor = predictor.with_options(cached_logits=read_cached_logits(model.url))
    return predictor


def video_predictor_of(job: Job[SegmentConfig], device: str, num_threads: int) -> VideoPredictor:
    """Calls `predictor_of` for a job whose model has a video mode."""
    return cast("VideoPredictor", predictor_of(job, device, num_threads))


class ModelNetwork:
    """The job's model on a worker's device; calling it runs inference on a chunk of images."""

    def __init__(
        self, job: Job[SegmentConfig], device: str, num_threads: int, notes: Sequence[str] = ()
    ) -> None:
        self._config, self._notes, self._roi = job.config, notes, RegionsOfInterest.of(job.output)
        self._predictor = replace(predictor_of(job, device, num_threads), progress=self._count)
        self._describes_objects = (
            job.config.write_objects and cast("Model", job.model).capabilities.describes_objects
        )
        self._num_images = self._num_passes = self._num_tiles = 0
        self._decided: tuple[tuple[str, int], dict[int, VideoDecision]] = ("", 0), {}
        """Caches the foreground decision of each shot in the latest video window, for the window's other chunks."""

    def __call__(self, unit: LoadedChunk) -> PredictedChunk:
        """Runs inference on a chunk of decoded images; returns the outputs, and any pixels that are still needed."""
        chunk, loaded, config = unit.chunk, unit.loaded, self._config
        chunk.notes = [*chunk.notes, *self._notes]
        self._num_images, self._num_passes = len(loaded.errors), 0
        self._num_tiles = self._predictor.tiles**2 - 1 if chunk.as_stills else 0
        regions = as_regions(self._predict(chunk, loaded), with_masks=config.write_segments)
        pictures = loaded.pictures if self._needs_pictures(chunk, loaded, regions) else []
        kept = LoadedImages(
            sizes_px=loaded.sizes_px, errors=loaded.errors, pictures=pictures, for_alpha=loaded.for_alpha
        )
        return PredictedChunk(chunk, kept, regions)

    def _needs_pictures(self, chunk: Chunk, loaded: LoadedImages, regions: Regions) -> bool:
        """Returns whether postprocessing will read the downscaled images."""
        if regions.detections:
            return chunk.is_video and self._describes_objects
        return (
            not regions.is_refined
            or self._config.write_segments
            or (self._config.write_alpha and not loaded.for_alpha)
            or any(raw_objects is not None for raw_objects in regions.raw_objects)
        )

    def _count(self, num_passes: int) -> None:
        """Adds `num_passes` forward passes to the progress shown for this chunk, which may take a minute on CPUs."""
        self._num_passes += num_passes
        Progress.within_unit(self._num_passes / ((PASSES + self._num_tiles) * self._num_images))

    def _predict(self, chunk: Chunk, loaded: LoadedImages) -> Sequence[ModelOutput]:
        images, watched = loaded.decoded or loaded.pictures, watched_regions(chunk, loaded, self._roi)
        if not isinstance(chunk, VideoChunk) or chunk.as_stills:
            return predict_stills(self._predictor, images, watched)
        predictor = cast("VideoPredictor", self._predictor)  # any other gets frames as still images
        outputs: list[NetworkOutput] = []
        for own, decision in self._decisions(predictor, chunk, loaded):
            flow = loaded.flow and loaded.flow.pick(own)
            outputs += predictor.predict(
                images[own], loaded.frames[own], decision=decision, flow=flow, within=watched[own]
            )
        return outputs

    def _decisions(
        self, predictor: VideoPredictor, chunk: VideoChunk, loaded: LoadedImages
    ) -> Iterator[tuple[slice, VideoDecision]]:
        """Yields the slice of each shot in a chunk of video frames, with the choice of its foreground regions."""
        if loaded.frames and not predictor.needs_anchors:
            yield slice(None), VideoDecision.second_region(predictor.device)
            return
        if self._decided[0] != (window := (chunk.video, chunk.window_start)):
            self._decided = window, {}
        decisions, stop = self._decided[1], 0
        for shot, frames in groupby(loaded.shots):
            if shot not in decisions and loaded.anchors is not None:
                anchors = loaded.anchors[np.equal(loaded.anchor_shots, shot)]
                decisions[shot] = predictor.decide_by_anchors(torch.from_numpy(anchors))
            start, stop = stop, stop + len([*frames])
            yield slice(start, stop), decisions[shot]


def predict_stills(
    predictor: Predictor, images: Sequence[Downscaled], watched: Sequence[Mask | None]
) -> list[ModelOutput]:
    """Runs a model on a chunk's still images. With tiles, only some of them are decompressed at a time."""
    at_once = TILES_AT_ONCE // predictor.tiles**2 if predictor.tiles > 1 else max(1, len(images))
    outputs: list[ModelOutput] = []
    for start in range(0, len(images), at_once):
        group = slice(start, start + at_once)
        outputs += predictor.predict([*map(as_pixels, images[group])], within=watched[group])
    return outputs


def as_regions(outputs: Sequence[ModelOutput], *, with_masks: bool = False) -> Regions:
    """Converts network outputs to NumPy arrays, which can be sent to a worker on another machine."""
    foregrounds = [output for output in outputs if isinstance(output, NetworkOutput)]
    return Regions(
        masks=[each.regions.numpy() for each in foregrounds if with_masks],
        object_probability=[each.probability.numpy() for each in foregrounds],
        object_scores=[float(each.object_score) for each in foregrounds if each.object_score is not None],
        raw_objects=[each.raw_objects for each in foregrounds],
        is_refined=all(each.is_refined for each in foregrounds),
        detections=[output for output in outputs if isinstance(output, DetectorOutput)],
    )


def _foregrounds(
    predicted: PredictedChunk, config: SegmentConfig, *, is_refined: bool
) -> list[NetworkOutput]:
    """Undoes `as_regions` for a model that predicts a foreground, and applies `min_object_score`."""
    regions = predicted.regions
    probabilities = [*map(torch.from_numpy, regions.object_probability)]
    # Unless the regions are to be written, only the foreground is sent, and it stands in for them.
    masks = [*map(torch.from_numpy, regions.masks)] or [probability[None] for probability in probabilities]
    outputs = [
        NetworkOutput(of_image, None, probability, is_refined=is_refined)
        for of_image, probability in zip(masks, probabilities, strict=True)
    ]
    for place, raw_objects in enumerate(regions.raw_objects if predicted.chunk.as_stills else ()):
        outputs[place] = replace(outputs[place], raw_objects=raw_objects, tiles=int(config.tiles or 1))
    for place, score in enumerate(regions.object_scores):
        outputs[place] = replace(outputs[place], object_score=torch.tensor(score))
        if score < (config.min_object_score or 0.0):
            outputs[place] = _emptied(outputs[place])
    return outputs


def postprocess_chunk(
    predicted: PredictedChunk, config: SegmentConfig, roi: RegionsOfInterest, *, is_refined: bool
) -> MaskedChunk:
    """Turns a chunk's outputs into masks; `is_refined` says that its probabilities follow the images' edges already."""
    chunk, loaded, detections = predicted.chunk, predicted.loaded, predicted.regions.detections
    outputs: Sequence[ModelOutput] = detections or _foregrounds(predicted, config, is_refined=is_refined)
    sizes_px, watched = loaded.readable(loaded.sizes_px), watched_regions(chunk, loaded, roi)
    columns = object_masks(
        outputs,
        sizes_px,
        loaded.pictures,
        config,
        watched,
        with_objects=config.write_objects and chunk.as_stills,
        with_appearances=bool(detections and loaded.pictures),  # a detector keeps them for nothing else
        for_alpha=loaded.for_alpha,
    )
    if chunk.is_video:  # it is tracked once all its masks exist
        columns = map(without_ids, columns)
    rows = rows_of(chunk, loaded, columns)
    full = [frame_path(row) for row in rows if row.num_objects >= MAX_OBJECTS and row.has_confidences]
    unfamiliar = [
        frame_path(row)
        for row, output in zip(loaded.readable(rows), detections, strict=False)
        if output.is_unfamiliar
    ]
    files = AT_OBJECT_LIMIT.file(config.output, chunk.unit, full)
    files |= UNFAMILIAR.file(config.output, chunk.unit, unfamiliar)
    return MaskedChunk(chunk, rows, files)


def _emptied(output: NetworkOutput) -> NetworkOutput:
    raw_objects = None if output.raw_objects is None else NoObjects()
    return replace(output, probability=output.probability * 0, raw_objects=raw_objects)


def object_masks(
    outputs: Sequence[ModelOutput],
    sizes_px: Sequence[tuple[int, int]],
    images: Sequence[Downscaled],
    config: SegmentConfig,
    watched: Sequence[Mask | None] = (),
    *,
    with_objects: bool = False,
    with_appearances: bool = False,
    for_alpha: Sequence[Image] = (),
) -> Iterator[dict[str, Any]]:
    """Postprocesses the neural network's outputs on all cores; yields each image's mask as Parquet column values.

    `images` may be empty if no step needs them. Each mask is confined to its region of interest in `watched`. Soft
    edges follow the images in `for_alpha`, or else those in `images`.
    """

    def columns_of(index: int) -> dict[str, Any]:
        image = as_pixels(images[index]) if images and config.loads_pictures else None
        prediction = postprocess(
            outputs[index],
            sizes_px[index],
            image,
            config.refine,
            with_regions=config.write_segments,
            device=torch_device(config.placement.segment_images),
            within=watched[index] if watched else None,
            min_confidence=config.min_confidence,
        )
        columns = mask_columns(prediction)
        if with_appearances:
            instances = prediction.instances_or_components
            columns |= instance_columns(
                prediction, appearances_of(instances, as_pixels(images[index]), sizes_px[index])
            )
        elif with_objects:
            columns |= instance_columns(prediction)
        image = for_alpha[index] if for_alpha else image
        if config.write_alpha and image is not None:
            small = resize_map(prediction.probability, image.shape[:2]) > 0.5
            steps = np.rint(soft_edges(image, small) * (OPACITIES - 1))
            columns["alpha_png"] = encode_png(steps.astype(np.uint8) * (255 // (OPACITIES - 1)))
        if prediction.regions is not None:
            nearest = prediction.regions.argmax(0)
            columns["segments_rle"] = [
                encode_mask(nearest == number) for number in range(len(prediction.regions))
            ]
        return columns

    return iter([*on_all_cores(columns_of, range(len(outputs)))])
