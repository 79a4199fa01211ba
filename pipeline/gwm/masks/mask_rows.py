"""Turns the network's outputs for a chunk into the rows of its shard."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from gwm.config import SegmentConfig
from gwm.engine.resources import torch_device
from gwm.formats.masks import MaskRow, frame_path, instance_columns, mask_columns, run_columns
from gwm.formats.objects import without_ids
from gwm.formats.rle import encode_labels, encode_mask
from gwm.masks.chunks import MaskedChunk, PredictedChunk, rows_of, watched_regions
from gwm.masks.embeddings import embeddings_of
from gwm.masks.flagged import AT_OBJECT_LIMIT, UNFAMILIAR
from gwm.media.images import Mask
from gwm.media.pictures import encode_png
from gwm.roi import RegionsOfInterest
from gwm_model.cores import on_all_cores
from gwm_model.detector.appearance import appearances_of
from gwm_model.detector.interface import DetectorOutput, FinishedOutput, ModelOutput, NetworkOutput, NoObjects
from gwm_model.detector.objects import MAX_OBJECTS
from gwm_model.images import Downscaled, Image, as_pixels, resize_map
from gwm_model.inference.postprocess import postprocess, region_labels
from gwm_model.postprocessing.matting import soft_edges

OPACITIES = 16
"""Number of alpha levels in `alpha_png`; few levels keep soft edges small when compressed."""


def needs_postprocessing(predicted: PredictedChunk, config: SegmentConfig) -> bool:
    """Returns whether more is left to do than to write down the run lengths that the network has returned."""
    has_objects = config.write_objects and predicted.chunk.as_stills
    are_finished = all(isinstance(output, FinishedOutput) for output in predicted.outputs)
    return has_objects or config.write_embeddings or not are_finished


def postprocess_chunk(
    predicted: PredictedChunk, config: SegmentConfig, roi: RegionsOfInterest
) -> MaskedChunk:
    """Turns a chunk's outputs into masks, unless its stand-in does that itself."""
    chunk = predicted.chunk
    loaded = predicted.loaded
    if chunk.stand_in and (masked := chunk.stand_in.masks_of(predicted, roi)):
        return masked
    outputs = [_above_score(output, config.min_object_score or 0.0) for output in predicted.outputs]
    foregrounds = [output for output in outputs if not isinstance(output, DetectorOutput)]
    columns = object_masks(
        outputs,
        loaded.readable(loaded.sizes_px),
        loaded.pictures,
        config,
        watched_regions(chunk, loaded, roi),
        with_objects=config.write_objects and chunk.as_stills,
        # A detector's pictures are kept for nothing else.
        with_appearances=bool(loaded.pictures and not foregrounds),
        for_alpha=loaded.for_alpha,
    )
    if chunk.is_video:  # it is tracked once all its masks exist
        columns = map(without_ids, columns)
    rows = rows_of(chunk, loaded, columns)
    features = [output.features.numpy() for output in foregrounds if output.features is not None]
    embeddings = embeddings_of(rows, features) if config.write_embeddings else []
    return MaskedChunk(chunk, rows, _flag_files(predicted, rows, config.output), embeddings)


def _above_score(output: ModelOutput, min_object_score: float) -> ModelOutput:
    """Returns an output, with neither a foreground nor separate objects if its `object_score` is too low."""
    if (
        isinstance(output, DetectorOutput)
        or output.object_score is None
        or output.object_score >= min_object_score
    ):
        return output
    raw_objects = None if output.raw_objects is None else NoObjects()
    if isinstance(output, NetworkOutput):
        return replace(output, probability=output.probability * 0, raw_objects=raw_objects)
    runs = output.runs._replace(edges=output.runs.edges[:0], quality=0.0)
    return replace(output, runs=runs, raw_objects=raw_objects)


def _flag_files(predicted: PredictedChunk, rows: Sequence[MaskRow], output_url: str) -> dict[str, bytes]:
    """Returns, by URL, the files that name a chunk's images with too many objects, and its unfamiliar ones."""
    at_limit = [frame_path(row) for row in rows if row.num_objects >= MAX_OBJECTS and row.has_confidences]
    unfamiliar = [
        frame_path(row)
        for row, output in zip(predicted.loaded.readable(rows), predicted.outputs, strict=True)
        if isinstance(output, DetectorOutput) and output.is_unfamiliar
    ]
    unit = predicted.chunk.unit
    return AT_OBJECT_LIMIT.file(output_url, unit, at_limit) | UNFAMILIAR.file(output_url, unit, unfamiliar)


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
        output = outputs[index]
        if isinstance(output, FinishedOutput) and not with_objects:
            return run_columns(output.runs, output.object_score)
        image = images[index] if images and config.loads_pictures else None
        prediction = postprocess(
            output,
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
            columns["segments_rle"] = _encode_regions(output, prediction.mask, image, config)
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
    if not isinstance(output, NetworkOutput):
        return [encode_mask(~mask), encode_mask(mask)]
    height_px, width_px = mask.shape
    pixels = None if image is None else as_pixels(image)
    runs = region_labels(output, (height_px, width_px), pixels, config.refine)
    return encode_labels(runs.bounds, runs.labels, len(output.regions), mask.shape)
