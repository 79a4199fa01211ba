"""Batch inference: runs the segmentation network on a chunk of images, and turns its outputs into mask records."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby
from typing import Any, cast

import numpy as np
import torch

from gwm.common.console import Progress
from gwm.common.torch_setup import set_up_torch
from gwm.config import SegmentConfig
from gwm.engine.job import Job
from gwm.engine.resources import torch_device
from gwm.formats.masks import MaskRow, frame_path, instance_columns, mask_columns
from gwm.formats.model import FALLBACK_WARNING, Model, is_fallback, open_predictor, read_cached_logits
from gwm.formats.objects import without_ids
from gwm.formats.rle import encode_labels, encode_mask
from gwm.io import storage
from gwm.masks.chunks import (
    Chunk,
    LoadedChunk,
    LoadedImages,
    MaskedChunk,
    PredictedChunk,
    Regions,
    StandIn,
    VideoChunk,
    rows_of,
    watched_regions,
)
from gwm.masks.embeddings import embeddings_of
from gwm.masks.flagged import AT_OBJECT_LIMIT, UNFAMILIAR
from gwm.masks.sparse_maps import SparseMap
from gwm.media.images import Mask
from gwm.media.pictures import encode_png
from gwm.roi import RegionsOfInterest
from gwm_model.cores import on_all_cores
from gwm_model.detector.appearance import appearances_of
from gwm_model.detector.interface import DetectorOutput, ModelOutput, NetworkOutput, NoObjects
from gwm_model.detector.objects import MAX_OBJECTS
from gwm_model.images import Downscaled, Image, as_pixels, resize_map
from gwm_model.inference.keyframes import carried_outputs, predict_keyframes
from gwm_model.inference.postprocess import postprocess, region_labels
from gwm_model.inference.predictor import Features, Predictor, VideoPredictor
from gwm_model.inference.transfer import to_cpu
from gwm_model.inference.video_decision import VideoDecision
from gwm_model.postprocessing.matting import soft_edges

PASSES_PER_IMAGE = 2.3
"""Estimated cost of one image in forward passes, for progress: the image, its crop, and postprocessing."""
TILES_AT_ONCE = 512
"""Images with about so many tiles in all are decoded together, and share batches."""
OPACITIES = 16
"""Number of alpha levels in `alpha_png`; few levels keep soft edges small when compressed."""


def predictor_of(job: Job[SegmentConfig], device: str, num_threads: int) -> Predictor:
    """Loads the job's model onto a worker's device."""
    config = job.config
    model = job.model
    output = job.output
    if model is None:
        raise ValueError("segmenting needs a model")
    set_up_torch(num_threads, device)
    predictor = open_predictor(config, model, device).with_options(with_instances=config.write_objects)
    is_trained_here = model.url == storage.join(output.url, "model")
    if is_trained_here and tuple(config.input_scales) == (1.0,):
        # Training has already run the network on some of these images, at that one scale.
        predictor = predictor.with_options(cached_logits=read_cached_logits(model.url))
    return predictor


def video_predictor_of(job: Job[SegmentConfig], device: str, num_threads: int) -> VideoPredictor:
    """Loads the job's model, which must have a video mode, onto a worker's device."""
    return cast("VideoPredictor", predictor_of(job, device, num_threads))


class ChunkPredictor:
    """Runs inference on chunks of images on a worker's device, with the job's model or a chunk's stand-in."""

    def __init__(
        self, job: Job[SegmentConfig], device: str, num_threads: int, *, loads_model_late: bool
    ) -> None:
        """With `loads_model_late`, the job's model is loaded only for the first chunk without a stand-in."""
        set_up_torch(num_threads, device)
        self._job = job
        self._config = job.config
        self._device = device
        self._num_threads = num_threads
        self._roi = RegionsOfInterest.of(job.output)
        self._model: Predictor | None = None
        self._stand_in: tuple[StandIn, Predictor] | None = None
        """The stand-in that was used last."""
        self._notes = [FALLBACK_WARNING] if is_fallback(str(job.config.model)) else []
        """The messages for a chunk that the job's model segments."""
        self._describes_objects = (
            job.config.write_objects and cast("Model", job.model).capabilities.describes_objects
        )
        self._num_passes = 0
        self._expected_passes = 0.0
        """The forward passes that the current chunk will take, of which `_num_passes` are done."""
        self._window: tuple[str, int] | None = None
        """The video and the first frame's position of the latest window: chunks that were decoded together."""
        self._decision_by_shot: dict[int, VideoDecision] = {}
        """Caches the foreground decision of each shot in the latest video window, for the window's other chunks."""
        if not loads_model_late:
            self._predictor_for(None)

    def __call__(self, unit: LoadedChunk) -> PredictedChunk:
        """Runs inference on a chunk of decoded images; returns the outputs, and any pixels that are still needed."""
        chunk = unit.chunk
        loaded = unit.loaded
        predictor = self._predictor_for(chunk.stand_in)
        num_tiles = predictor.tiles**2 if chunk.as_stills else 1
        further_passes = num_tiles - 1  # PASSES_PER_IMAGE is that of an image with one tile
        self._expected_passes = (PASSES_PER_IMAGE + further_passes) * len(loaded.for_network)
        self._num_passes = 0
        outputs = self._predict(predictor, chunk, loaded)
        regions = as_regions(list(outputs.values()), with_masks=self._config.write_segments)
        if chunk.stand_in:
            Progress.within_unit(1.0, chunk.unit)
        else:
            chunk.notes = [*chunk.notes, *self._notes]
        pictures = loaded.pictures if self._needs_pictures(chunk, loaded, regions) else []
        kept = LoadedImages(
            sizes_px=loaded.sizes_px, errors=loaded.errors, pictures=pictures, for_alpha=loaded.for_alpha
        )
        if loaded.motion:
            kept.motion = replace(loaded.motion, keyframes=list(outputs))
        if chunk.stand_in and chunk.stand_in.keeps_frames:
            kept.images = loaded.images
        # Soft edges resize the probability, and so need all of its values.
        if self._config.refines_apart and regions.is_refined and not self._config.write_alpha:
            sparse = [SparseMap.of(probability) for probability in regions.object_probability]
            regions = replace(regions, object_probability=(), sparse_probability=sparse)
        return PredictedChunk(chunk, kept, regions)

    def _predictor_for(self, stand_in: StandIn | None) -> Predictor:
        """Returns a stand-in's predictor, or for None the job's model. It loads one that is not in memory."""
        if stand_in is None:
            if self._model is None:
                model = predictor_of(self._job, self._device, self._num_threads)
                self._model = replace(model, progress=self._show_progress)
            return self._model
        if self._stand_in is None or self._stand_in[0] != stand_in:
            self._stand_in = stand_in, stand_in.load().to(self._device)
        return self._stand_in[1]

    def _needs_pictures(self, chunk: Chunk, loaded: LoadedImages, regions: Regions) -> bool:
        """Returns whether postprocessing will read the downscaled images."""
        if regions.detections:
            return chunk.is_video and self._describes_objects
        config = self._config
        has_objects = any(raw_objects is not None for raw_objects in regions.raw_objects)
        has_edges_to_fit = not regions.is_refined or config.write_segments or has_objects
        return (config.refine.needs_image and has_edges_to_fit) or (
            config.write_alpha and not loaded.for_alpha
        )

    def _show_progress(self, num_passes: int) -> None:
        """Adds `num_passes` forward passes to the progress shown for this chunk, which may take a minute on CPUs."""
        self._num_passes += num_passes
        Progress.within_unit(self._num_passes / self._expected_passes)

    def _predict(self, predictor: Predictor, chunk: Chunk, loaded: LoadedImages) -> Mapping[int, ModelOutput]:
        """Runs a model on a chunk's stills, its keyframes, or its frames shot by shot; returns outputs by index."""
        images = loaded.decoded or loaded.pictures
        watched = watched_regions(chunk, loaded, self._roi)
        features: Features = "deepest" if self._config.write_embeddings else "none"
        if not isinstance(chunk, VideoChunk) or chunk.as_stills:
            return dict(enumerate(predict_stills(predictor, images, watched, features)))
        predictor = cast("VideoPredictor", predictor)  # any other gets frames as still images
        if loaded.motion:
            return predict_keyframes(predictor, loaded.motion, images, loaded.frames, watched)
        outputs: list[NetworkOutput] = []
        for shot, decision in self._shot_decisions(predictor, chunk, loaded):
            flow = loaded.flow.pick(shot) if loaded.flow else None
            outputs += predictor.predict(
                images[shot],
                loaded.frames[shot],
                decision=decision,
                flow=flow,
                features=features,
                within=watched[shot],
            )
        return dict(enumerate(outputs))

    def _shot_decisions(
        self, predictor: VideoPredictor, chunk: VideoChunk, loaded: LoadedImages
    ) -> Iterator[tuple[slice, VideoDecision]]:
        """Yields the slice of each shot in a chunk of video frames, with the choice of its foreground regions."""
        if loaded.frames and not predictor.needs_anchors:
            yield slice(None), VideoDecision.second_region(predictor.device)
            return
        window = chunk.video, chunk.window_start
        if window != self._window:
            self._window = window
            self._decision_by_shot = {}
        start = 0
        for shot, frames in groupby(loaded.shots):
            if shot not in self._decision_by_shot and loaded.anchors is not None:
                anchors = loaded.anchors[np.equal(loaded.anchor_shots, shot)]
                self._decision_by_shot[shot] = predictor.decide_by_anchors(torch.from_numpy(anchors))
            stop = start + len(list(frames))
            yield slice(start, stop), self._decision_by_shot[shot]
            start = stop


def predict_stills(
    predictor: Predictor, images: Sequence[Downscaled], watched: Sequence[Mask | None], features: Features
) -> list[ModelOutput]:
    """Runs a model on a chunk's still images. With tiles, only some of them are decompressed at a time."""
    group_size = TILES_AT_ONCE // predictor.tiles**2 if predictor.tiles > 1 else max(1, len(images))
    predict = predictor.predict
    if features != "none":
        predict = partial(cast("VideoPredictor", predictor).predict, features=features)
    outputs: list[ModelOutput] = []
    for start in range(0, len(images), group_size):
        group = slice(start, start + group_size)
        outputs += predict([*map(as_pixels, images[group])], within=watched[group])
    return outputs


def as_regions(outputs: Sequence[ModelOutput], *, with_masks: bool = False) -> Regions:
    """Converts network outputs to NumPy arrays, which can be sent to a worker on another machine."""
    foregrounds = [output for output in outputs if isinstance(output, NetworkOutput)]
    features = to_cpu([output.features.half() for output in foregrounds if output.features is not None])
    return Regions(
        masks=[output.regions.numpy() for output in foregrounds] if with_masks else [],
        object_probability=[output.probability.numpy() for output in foregrounds],
        object_scores=[
            float(output.object_score) for output in foregrounds if output.object_score is not None
        ],
        raw_objects=[output.raw_objects for output in foregrounds],
        features=[feature_map.numpy() for feature_map in features],
        is_refined=all(output.is_refined for output in foregrounds),
        detections=[output for output in outputs if isinstance(output, DetectorOutput)],
    )


def _network_outputs(predicted: PredictedChunk, config: SegmentConfig) -> list[NetworkOutput]:
    """Converts a chunk's NumPy arrays back to network outputs. Those below `min_object_score` are emptied."""
    regions = predicted.regions
    outputs = []
    for index, probability in enumerate(map(torch.from_numpy, regions.probabilities())):
        # Unless the regions are to be written, only the foreground is sent, and it stands in for them.
        masks = torch.from_numpy(regions.masks[index]) if len(regions.masks) else probability[None]
        outputs.append(NetworkOutput(masks, None, probability, is_refined=regions.is_refined))
    if predicted.chunk.as_stills:
        for index, raw_objects in enumerate(regions.raw_objects):
            outputs[index] = replace(outputs[index], raw_objects=raw_objects, tiles=int(config.tiles or 1))
    for index, score in enumerate(regions.object_scores):
        outputs[index] = replace(outputs[index], object_score=torch.tensor(score))
        if score < (config.min_object_score or 0.0):
            outputs[index] = _emptied(outputs[index])
    return outputs


def postprocess_chunk(
    predicted: PredictedChunk, config: SegmentConfig, roi: RegionsOfInterest
) -> MaskedChunk:
    """Turns a chunk's outputs into masks, unless its stand-in does that itself."""
    chunk = predicted.chunk
    loaded = predicted.loaded
    if chunk.stand_in and (masked := chunk.stand_in.masks_of(predicted, roi)):
        return masked
    detections = predicted.regions.detections
    sizes_px = loaded.readable(loaded.sizes_px)
    watched = watched_regions(chunk, loaded, roi)
    outputs = _network_outputs(predicted, config)
    if loaded.motion:
        of_keyframes = dict(zip(loaded.motion.keyframes, outputs, strict=True))
        outputs = carried_outputs(loaded.motion, of_keyframes, loaded.pictures, config.refine, watched)
    columns = object_masks(
        detections or outputs,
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
    embeddings = embeddings_of(rows, predicted.regions.features) if config.write_embeddings else []
    return MaskedChunk(chunk, rows, _flag_files(predicted, rows, config.output), embeddings)


def _flag_files(predicted: PredictedChunk, rows: Sequence[MaskRow], output_url: str) -> dict[str, bytes]:
    """Returns, by URL, the files that name a chunk's images with too many objects, and its unfamiliar ones."""
    at_limit = [frame_path(row) for row in rows if row.num_objects >= MAX_OBJECTS and row.has_confidences]
    detected = zip(predicted.loaded.readable(rows), predicted.regions.detections, strict=False)
    unfamiliar = [frame_path(row) for row, detection in detected if detection.is_unfamiliar]
    unit = predicted.chunk.unit
    return AT_OBJECT_LIMIT.file(output_url, unit, at_limit) | UNFAMILIAR.file(output_url, unit, unfamiliar)


def _emptied(output: NetworkOutput) -> NetworkOutput:
    """Returns a network's output with neither a foreground nor separate objects."""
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
        image = images[index] if images and config.loads_pictures else None
        prediction = postprocess(
            outputs[index],
            sizes_px[index],
            image,
            config.refine,
            device=torch_device(config.placement.segment_images),
            within=watched[index] if watched else None,
            min_confidence=config.min_confidence,
        )
        columns = mask_columns(prediction)
        if with_appearances:
            instances = prediction.instances_or_components
            appearances = appearances_of(instances, as_pixels(images[index]), sizes_px[index])
            columns |= instance_columns(prediction, appearances)
        elif with_objects:
            columns |= instance_columns(prediction)
        if config.write_segments:
            columns["segments_rle"] = _encode_regions(outputs[index], prediction.mask, image, config)
        if for_alpha:
            image = for_alpha[index]
        if config.write_alpha and image is not None:
            columns["alpha_png"] = _alpha_png(prediction.probability, as_pixels(image))
        return columns

    all_columns = list(on_all_cores(columns_of, range(len(outputs))))
    return iter(all_columns)


def _alpha_png(probability: np.ndarray, image: Image) -> bytes:
    """Returns the foreground's alpha matte at the image's size, as a PNG with OPACITIES levels of grey."""
    mask = resize_map(probability, image.shape[:2]) > 0.5
    top_level = OPACITIES - 1
    levels = np.rint(soft_edges(image, mask) * top_level).astype(np.uint8)
    return encode_png(levels * (255 // top_level))


def _encode_regions(
    output: ModelOutput, mask: Mask, image: Downscaled | None, config: SegmentConfig
) -> list[bytes]:
    """Returns the run-length encoded mask of each region. Those of a detector are its background and its objects."""
    if isinstance(output, DetectorOutput):
        return [encode_mask(~mask), encode_mask(mask)]
    height_px, width_px = mask.shape
    pixels = None if image is None else as_pixels(image)
    runs = region_labels(output, (height_px, width_px), pixels, config.refine)
    return encode_labels(runs.bounds, runs.labels, len(output.regions), mask.shape)
