"""Writes masks as PNGs, also in the folders of DAVIS 2016 and YouTube-VOS.

| format      | images                             | masks                                         |
|-------------|------------------------------------|-----------------------------------------------|
| png         | none                               | PHOTO.png, VIDEO/00000.png: 0, 255            |
| images      | PHOTO.jpg, VIDEO/00000.jpg         | none                                          |
| davis       | JPEGImages/480p/SEQUENCE/FRAME.jpg | Annotations/480p/SEQUENCE/FRAME.png: 0, 255   |
| youtube_vos | JPEGImages/SEQUENCE/FRAME.jpg      | Annotations/SEQUENCE/FRAME.png: palette, 0, 1 |

Each public `write_` function returns the counts for the export's summary.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from io import BytesIO
from typing import Any

import numpy as np
from jaxtyping import UInt8
from PIL import Image

from gwm.common.errors import GwmError
from gwm.config import ExportConfig
from gwm.extras.export.model_name import metadata_of_masks
from gwm.extras.export.objects import cropped_mask
from gwm.extras.export.shards import (
    FileNames,
    each_image,
    each_shard,
    export_classes,
    folder_of,
    mask_dataset,
    mask_of,
    rows_to_export,
    safe_stem,
)
from gwm.extras.export.written import ExportFolder
from gwm.formats.masks import MaskRow, readable_mask
from gwm.formats.names import safe_key, sequence_name
from gwm.formats.objects import OBJECT_COLUMNS
from gwm.formats.plain_names import plain_names
from gwm.inputs.sandbox import sandboxed
from gwm.media.pictures import encode_mask_png, voc_palette
from gwm_model.detector.objects import Category

FramesByLabel = dict[tuple[str, int], list[str]]
"""For a sequence's name and a label, the names of the frames in which that label appears."""


def write_png(config: ExportConfig) -> Counter[str]:
    """Writes each mask as a PNG, named as `gwm segment` names it. The masks of a video go into a folder."""
    dataset = mask_dataset(config)
    folder = ExportFolder(config.output)
    names_of = FileNames(config, dataset)
    path_of = plain_names(dataset).path_of

    def write_shard(shard: str) -> Counter[str]:
        rows, counts = rows_to_export(shard, config)
        for row, name in zip(rows, names_of(rows), strict=True):
            png = encode_mask_png(mask_of(row, config.decode))
            if row.frame_index is None:
                folder.write_png(row.source, png, dataset.naming, path_of(row.source))
            else:
                folder.write(f"{safe_key(row.source, is_folder=True)}/{safe_stem(name)}.png", png)
        return counts

    return folder.finish(each_shard(dataset, write_shard))


def write_images(config: ExportConfig) -> Counter[str]:
    """Writes each image and frame as an upright JPEG, under the name that it has in COCO and CVAT exports."""
    folder = ExportFolder(config.output)

    def write_image(_row: MaskRow, name: str, jpeg: bytes) -> None:
        safe_name = "/".join(safe_key(part) for part in name.split("/"))
        folder.write(safe_name, jpeg)

    return folder.finish(each_image(config, write_image))


def write_davis(config: ExportConfig) -> Counter[str]:
    """Writes the frames and foreground masks of videos in the layout of DAVIS 2016."""
    folder = ExportFolder(config.output)
    counts, _ = _write_sequences(config, folder, "480p/", lambda labels: encode_mask_png(labels > 0))
    return folder.finish(counts)


def write_youtube_vos(config: ExportConfig) -> Counter[str]:
    """Writes the frames and masks of videos in the layout of YouTube-VOS, with meta.json.

    All objects of a class are one object of YouTube-VOS. Without classes, the foreground is its only object.
    """
    folder = ExportFolder(config.output)
    model_classes = mask_dataset(config).record.classes
    counts, frames_by_label = _write_sequences(config, folder, "", encode_indexed_png, model_classes)
    classes = export_classes(config)
    videos: dict[str, Any] = {}
    for (sequence, label), frames in sorted(frames_by_label.items()):
        video = videos.setdefault(sequence, {"objects": {}})
        video["objects"][str(label)] = {"category": classes[label - 1].name, "frames": sorted(frames)}
    meta = json.dumps({"videos": videos, **metadata_of_masks(config)}, indent=1)
    folder.write("meta.json", f"{meta}\n".encode())
    return folder.finish(counts)


def _write_sequences(
    config: ExportConfig,
    folder: ExportFolder,
    subfolder: str,
    encode_labels: Callable[[np.ndarray], bytes],
    classes: Sequence[Category] = (),
) -> tuple[Counter[str], FramesByLabel]:
    """Writes each video's frames into JPEGImages, and their label maps into Annotations.

    Raises GwmError for a still image.

    Args:
        config: the export's options.
        folder: the export's folder.
        subfolder: what stands between those two folders and the sequence's name, with its slash; it may be empty.
        encode_labels: turns a label map [H, W] into a PNG.
        classes: the classes, whose labels are their positions from 1. Without any, the foreground has the label 1.

    Returns:
        The counts for the summary, and the frames in which each label appears.
    """
    video_by_folder: dict[str, str] = {}
    frames_by_label: FramesByLabel = defaultdict(list)

    def write_frame(row: MaskRow, name: str, jpeg: bytes) -> None:
        if row.frame_index is None:
            raise GwmError(f"format={config.format} has videos only, and {row.source} is a single image.")
        sequence = folder_of(row.source, sequence_name(row.source), video_by_folder)
        stem = safe_stem(name)
        if classes:
            with readable_mask(row.source):
                labels = sandboxed(config.decode, _class_label_map, row, classes)
        else:
            labels = mask_of(row, config.decode).astype(np.uint8)
        folder.write(f"JPEGImages/{subfolder}{sequence}/{stem}.jpg", jpeg)
        folder.write(f"Annotations/{subfolder}{sequence}/{stem}.png", encode_labels(labels))
        for label in np.unique(labels[labels > 0]).tolist():
            frames_by_label[sequence, label].append(stem)

    counts = each_image(config, write_frame, OBJECT_COLUMNS if classes else ())
    return counts, frames_by_label


def _class_label_map(row: MaskRow, classes: Sequence[Category]) -> UInt8[np.ndarray, "H W"]:
    """Labels each pixel of a frame with the position of its object's class, from 1; 0 is background."""
    label_by_class = {category.name: label for label, category in enumerate(classes, 1)}
    labels = np.zeros(row.size_px, np.uint8)
    objects = row.objects
    for record, class_name in zip(objects, objects.shown_classes(), strict=True):
        mask, (left, top) = cropped_mask(record)
        height, width = mask.shape
        labels_in_box = labels[top : top + height, left : left + width]
        labels_in_box[mask] = label_by_class[class_name]
    return labels


def encode_indexed_png(numbers: UInt8[np.ndarray, "H W"]) -> bytes:
    """Encodes a label map as a PNG with the palette of Pascal VOC and DAVIS, in which 0 is black."""
    image = Image.fromarray(numbers)
    image.putpalette(voc_palette().tobytes())
    encoded = BytesIO()
    image.save(encoded, format="PNG")
    return encoded.getvalue()
