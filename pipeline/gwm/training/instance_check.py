"""Calibrates a trained instance head on held-out frames, scores it against their labels, and draws both."""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from gwm.formats import ownership
from gwm.formats.instance_record import InstanceRecord, picture_urls
from gwm.io import storage
from gwm.media.pictures import encode_jpeg, overlay_objects
from gwm.training.batches import BatchLoader
from gwm.training.instance_labels import Labels
from gwm_model.detector.calibration import calibrated_threshold, compare_with_frame
from gwm_model.detector.inference import detect_in_frame
from gwm_model.detector.labels.image import IGNORED, LabelledImage, sizes_of
from gwm_model.detector.metrics import ImageComparison, ap50
from gwm_model.detector.network import InstanceHead
from gwm_model.detector.objects import Instance
from gwm_model.detector.scale import SCALE, best_tiles, default_tiles_for_all_sizes
from gwm_model.detector.tiles import FeatureExtractor
from gwm_model.images import Image, anchor_positions

NUM_COLOURS = 255
"""The numbers of objects wrap around at this, so that they fit into a byte beside the background's 0."""
TILE_FRAMES = 12
"""The numbers of tiles are compared on so many frames."""


def calibrate_head(
    head: InstanceHead,
    extractor: FeatureExtractor,
    held_out: Labels,
    loader: BatchLoader,
    record: InstanceRecord,
) -> InstanceRecord:
    """Gives the extractor's head its tiles and threshold, pictures some frames, and returns the record with its scores.

    At least one of the `held_out` frames, which are those of `loader`, must show an object.
    """
    tile_scores = _calibrate_tiles(head, extractor, held_out.frames)
    detections = [detect_in_frame(extractor, frame) for frame in held_out.frames]
    comparisons = [*map(compare_with_frame, detections, held_out.frames)]
    score = ap50(comparisons)
    if score > 0:  # a head that misses all labels would reach their count only with false objects
        threshold = calibrated_threshold(comparisons, for_new_scenes=True)
        head.settings = head.settings.calibrated(threshold=threshold)

    threshold = head.settings.calibration.threshold
    shown_frames = []
    num_shown = loader.config.report.num_samples // 2  # each frame has two pictures
    for number, index in enumerate(_from_worst_to_best(comparisons, num_shown)):
        kept = [found for found in detections[index] if found.confidence >= threshold]
        _write_pictures(loader.config.output, number, _pictures(held_out.frames[index], kept))
        shown_frames.append(_video_and_index(loader, held_out.frame_ids[index]))
    return replace(record, ap50=round(score, 4), frames=shown_frames, tile_scores=[*tile_scores.items()])


def _calibrate_tiles(
    head: InstanceHead, extractor: FeatureExtractor, frames: Sequence[LabelledImage]
) -> dict[int, float]:
    """Gives the head the number of tiles that suits some frames; returns the AP50 of each number that was tried."""
    if head.settings.labels == "components":  # with SAM's labels, it starts from the tiles of its training
        tiles = default_tiles_for_all_sizes(sizes_of(frames), extractor.segmenter.inputs())
        head.settings = head.settings.calibrated(tiles=tiles)
    scores = _tile_scores(head, extractor, frames)
    tiles = best_tiles(head.settings.calibration.tiles, scores)
    head.settings = head.settings.calibrated(tiles=tiles)
    return scores


def _tile_scores(
    head: InstanceHead, extractor: FeatureExtractor, frames: Sequence[LabelledImage]
) -> dict[int, float]:
    """Returns the AP50 of one, two and the head's own tiles on some frames; nothing if these have too few objects."""
    with_objects = [frame for frame in frames if len(frame.used_boxes())]
    scored = [with_objects[position] for position in anchor_positions(len(with_objects), TILE_FRAMES)]
    if len(sizes_of(scored)) < SCALE.min_objects:
        return {}
    scores = {}
    for tiles in sorted({1, SCALE.small_object_tiles, head.settings.calibration.tiles}):
        comparisons = [
            compare_with_frame(detect_in_frame(extractor, frame, tiles), frame) for frame in scored
        ]
        scores[tiles] = round(ap50(comparisons), 4)
    return scores


def _from_worst_to_best(comparisons: Sequence[ImageComparison], count: int) -> list[int]:
    """Returns the indices of some images with objects, spread evenly over their ranking by AP50."""
    scores = {index: ap50([image]) for index, image in enumerate(comparisons) if image.num_true}
    ranking = sorted(scores, key=scores.__getitem__)
    return [ranking[rank] for rank in anchor_positions(len(ranking), count)]


def _video_and_index(loader: BatchLoader, frame_id: int) -> tuple[str, int]:
    """Returns the name of a frame's video, and the frame's index in it."""
    (video,) = loader.flow.sources([frame_id])
    _, frame_index = loader.reader.read_image(frame_id)
    return video, frame_index


def _write_pictures(output: str, number: int, pictures: Sequence[bytes]) -> None:
    """Writes the JPEGs of the report's frame with this number."""
    for url, picture in zip(picture_urls(output, number), pictures, strict=True):
        ownership.write_by_product(output, storage.relative(url, output), picture)


def _pictures(frame: LabelledImage, detections: Sequence[Instance]) -> tuple[bytes, bytes]:
    """Returns a JPEG of a frame's labels, and one of the head's objects."""
    detected = np.zeros_like(frame.objects)
    for number, found in enumerate(detections, 1):
        detected[found.place][found.mask] = number
    return _objects_jpeg(frame.image, frame.objects), _objects_jpeg(frame.image, detected)


def _objects_jpeg(image: Image, objects: np.ndarray) -> bytes:
    """Colours each object of an image, and darkens the ignored pixels."""
    colours = np.where(objects > 0, 1 + objects % NUM_COLOURS, 0).astype(np.uint8)
    picture = overlay_objects(image, colours)
    picture[objects == IGNORED] //= 2
    return encode_jpeg(picture)
