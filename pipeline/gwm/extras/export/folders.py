"""Writes masks as PNGs, also in the folders of DAVIS 2016 and YouTube-VOS, and as tar files of WebDataset.

| format      | images                             | masks                                         |
|-------------|------------------------------------|-----------------------------------------------|
| png         | none                               | PHOTO.png, VIDEO/00000.png: 0, 255            |
| images      | PHOTO.jpg, VIDEO/00000.jpg         | none                                          |
| davis       | JPEGImages/480p/SEQUENCE/FRAME.jpg | Annotations/480p/SEQUENCE/FRAME.png: 0, 255   |
| youtube_vos | JPEGImages/SEQUENCE/FRAME.jpg      | Annotations/SEQUENCE/FRAME.png: palette, 0, 1 |
| webdataset  | UNIT.tar: KEY.jpg                  | KEY.mask.png: 0, 255; KEY.json describes it   |
"""

import json
import tarfile
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from io import BytesIO
from typing import Any

import numpy as np
from jaxtyping import UInt8
from PIL import Image

from gwm.common.errors import GwmError
from gwm.config import ExportConfig
from gwm.extras.export.objects import cropped_mask
from gwm.extras.export.shards import (
    FileNames,
    by_source,
    each_image,
    each_shard,
    each_shard_with_images,
    export_classes,
    folder_of,
    inputs_of,
    mask_dataset,
    mask_of,
    rows_to_export,
    stem_of,
)
from gwm.extras.export.written import ExportFolder
from gwm.formats.manifest import unit_of
from gwm.formats.masks import Inputs, MaskRow, readable_mask
from gwm.formats.names import safe_key, sequence_name
from gwm.formats.objects import OBJECT_COLUMNS
from gwm.inputs.sandbox import sandboxed
from gwm.media.pictures import encode_mask_png, voc_palette
from gwm_model.detector.objects import Category

DESCRIPTION = ("source", "frame_index", "height_px", "width_px", "area_fraction", "quality")


def write_png(config: ExportConfig) -> Counter[str]:
    """One PNG for each mask, named as in `gwm segment`; a video has a folder of frames."""
    dataset = mask_dataset(config)
    folder, names = ExportFolder(config.output), FileNames(config, dataset)

    def write(shard: str) -> Counter[str]:
        rows, counts = rows_to_export(shard, config)
        for row, name in zip(rows, names(rows), strict=True):
            png = encode_mask_png(mask_of(row, config.decode))
            if row.frame_index is None:
                folder.write_png(row.source, png, dataset.naming)
            else:
                folder.write(f"{safe_key(row.source, is_folder=True)}/{stem_of(name)}.png", png)
        return counts

    return folder.finish(each_shard(dataset, write))


def write_images(config: ExportConfig) -> Counter[str]:
    """Each image and frame as an upright JPEG, under the name that it has in COCO's and CVAT's files."""
    folder = ExportFolder(config.output)

    def write(_: MaskRow, name: str, jpeg: bytes) -> None:
        folder.write("/".join(map(safe_key, name.split("/"))), jpeg)

    return folder.finish(each_image(config, write))


def write_davis(config: ExportConfig) -> Counter[str]:
    """Frames and masks of videos in the layout of DAVIS 2016."""
    folder = ExportFolder(config.output)
    counts, _ = _write_sequences(config, folder, "480p/", lambda numbers: encode_mask_png(numbers > 0))
    return folder.finish(counts)


def write_youtube_vos(config: ExportConfig) -> Counter[str]:
    """Frames and masks of videos in the layout of YouTube-VOS, with meta.json. Each class is one object."""
    folder = ExportFolder(config.output)
    counts, seen = _write_sequences(
        config, folder, "", encode_indexed_png, mask_dataset(config).record.classes
    )
    classes = export_classes(config)
    videos: dict[str, Any] = {}
    for (sequence, number), frames in sorted(seen.items()):
        objects = videos.setdefault(sequence, {"objects": {}})["objects"]
        objects[str(number)] = {"category": classes[number - 1].name, "frames": sorted(frames)}
    folder.write("meta.json", f"{json.dumps({'videos': videos}, indent=1)}\n".encode())
    return folder.finish(counts)


def write_webdataset(config: ExportConfig) -> Counter[str]:
    """One UNIT.tar for each mask shard."""
    inputs, folder = inputs_of(config), ExportFolder(config.output)
    return folder.finish(each_shard_with_images(config, inputs, partial(_write_tar, config, inputs, folder)))


def _write_sequences(
    config: ExportConfig,
    folder: ExportFolder,
    resolution: str,
    encode: Callable[[np.ndarray], bytes],
    classes: Sequence[Category] = (),
) -> tuple[Counter[str], dict[tuple[str, int], list[str]]]:
    """Writes frames and masks by sequence; returns the counts, and by sequence and number the frames that show it.

    The foreground has the number 1, unless there are `classes`, which are numbered from 1.
    """
    sources: dict[str, str] = {}
    seen = defaultdict[tuple[str, int], list[str]](list)

    def write(row: MaskRow, name: str, jpeg: bytes) -> None:
        if row.frame_index is None:
            raise GwmError(f"format={config.format} has videos only, and {row.source} is a single image.")
        sequence, stem = folder_of(row.source, sequence_name(row.source), sources), stem_of(name)
        if classes:
            with readable_mask(row.source):
                numbers = sandboxed(config.decode, _class_map, row, classes)
        else:
            numbers = mask_of(row, config.decode).astype(np.uint8)
        folder.write(f"JPEGImages/{resolution}{sequence}/{stem}.jpg", jpeg)
        folder.write(f"Annotations/{resolution}{sequence}/{stem}.png", encode(numbers))
        for number in np.unique(numbers[numbers > 0]).tolist():
            seen[sequence, number].append(stem)

    return each_image(config, write, OBJECT_COLUMNS if classes else ()), seen


def _class_map(row: MaskRow, classes: Sequence[Category]) -> UInt8[np.ndarray, "H W"]:
    """Returns for each pixel of a frame the position of its object's class, from 1; 0 is background."""
    positions = {category.name: position for position, category in enumerate(classes, 1)}
    numbers = np.zeros(row.size_px, np.uint8)
    objects = row.objects
    for record, name in zip(objects, objects.shown_classes(), strict=True):
        mask, (left, top) = cropped_mask(record)
        numbers[top : top + len(mask), left : left + mask.shape[1]][mask] = positions[name]
    return numbers


def _write_tar(config: ExportConfig, inputs: Inputs, folder: ExportFolder, shard: str) -> Counter[str]:
    unit = unit_of(shard)
    rows, counts = rows_to_export(shard, config)
    if not rows:
        return counts
    images = (jpeg for run in by_source(rows) for jpeg in inputs.jpegs(run))
    with (
        folder.open(f"{unit}.tar") as file,
        tarfile.open(fileobj=file, mode="w") as archive,
    ):
        for number, (row, jpeg) in enumerate(zip(rows, images, strict=True)):
            key = {} if row.key in (None, row.source) else {"key": row.key}
            description = json.dumps({name: getattr(row, name) for name in DESCRIPTION} | key).encode()
            mask = encode_mask_png(mask_of(row, config.decode))
            for suffix, data in {"jpg": jpeg, "mask.png": mask, "json": description}.items():
                member = tarfile.TarInfo(f"{unit}-{number:05d}.{suffix}")
                member.size = len(data)
                archive.addfile(member, BytesIO(data))
    return counts


def encode_indexed_png(numbers: UInt8[np.ndarray, "H W"]) -> bytes:
    """PNG bytes of a picture that holds numbers, shown in the palette of PASCAL VOC and DAVIS; 0 is black."""
    picture = Image.fromarray(numbers)
    picture.putpalette(voc_palette().tobytes())
    encoded = BytesIO()
    picture.save(encoded, format="PNG")
    return encoded.getvalue()
