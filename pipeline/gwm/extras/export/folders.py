"""Writes masks as PNGs, also in the folders of DAVIS 2016 and YouTube-VOS, and as tar files of WebDataset.

| format      | images                             | masks                                         |
|-------------|------------------------------------|-----------------------------------------------|
| png         | none                               | PHOTO.png, VIDEO/00000.png: 0, 255            |
| images      | PHOTO.jpg, VIDEO/00000.jpg         | none                                          |
| davis       | JPEGImages/480p/SEQUENCE/FRAME.jpg | Annotations/480p/SEQUENCE/FRAME.png: 0, 255   |
| youtube_vos | JPEGImages/SEQUENCE/FRAME.jpg      | Annotations/SEQUENCE/FRAME.png: palette, 0, 1 |
| webdataset  | UNIT.tar: KEY.jpg                  | KEY.mask.png: 0, 255; KEY.json describes it   |
"""

import io
import json
import tarfile
from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial
from io import BytesIO

import numpy as np
from jaxtyping import UInt8
from PIL import Image

from gwm.common.errors import GwmError
from gwm.config import ExportConfig
from gwm.extras.export.shards import (
    FileNames,
    by_source,
    class_name,
    each_shard,
    each_shard_with_images,
    folder_of,
    inputs_of,
    mask_dataset,
    mask_of,
    rows_to_export,
)
from gwm.extras.export.written import ExportFolder, into_folder
from gwm.formats.manifest import unit_of
from gwm.formats.masks import Inputs
from gwm.formats.names import safe_key, sequence_name
from gwm.formats.record import Naming
from gwm.media.images import Mask
from gwm.media.pictures import encode_mask_png, voc_palette

DESCRIPTION = ("source", "frame_index", "height_px", "width_px", "area_fraction", "quality")


def write_png(config: ExportConfig) -> Counter[str]:
    """One PNG for each mask, named as in `gwm segment`; a video has a folder of frames."""
    dataset = mask_dataset(config)
    write = partial(_write_pngs, config, dataset.naming, FileNames(config, dataset))
    return into_folder(config.output, lambda folder: each_shard(dataset, partial(write, folder)))


def write_images(config: ExportConfig) -> Counter[str]:
    """Each image and frame as an upright JPEG, under the name that it has in COCO's and CVAT's files."""
    inputs, names = inputs_of(config), FileNames(config, mask_dataset(config))

    def write(folder: ExportFolder, shard: str) -> Counter[str]:
        rows, counts = rows_to_export(shard, config)
        for run in by_source(rows):
            for name, jpeg in zip(names(run), inputs.jpegs(run), strict=True):
                folder.write("/".join(map(safe_key, name.split("/"))), jpeg)
        return counts

    return into_folder(
        config.output, lambda folder: each_shard_with_images(config, inputs, partial(write, folder))
    )


def write_davis(config: ExportConfig) -> Counter[str]:
    """Frames and masks of videos in the layout of DAVIS 2016."""
    return into_folder(config.output, _VideoFolders(config, "480p/", encode_mask_png).write)


def write_youtube_vos(config: ExportConfig) -> Counter[str]:
    """Frames and masks of videos in the layout of YouTube-VOS, with meta.json."""
    folders = _VideoFolders(config, "", lambda mask: encode_indexed_png(mask.astype(np.uint8)))

    def write(folder: ExportFolder) -> Counter[str]:
        counts = folders.write(folder)
        videos = {
            sequence: {"objects": {"1": {"category": class_name(config), "frames": sorted(frames)}}}
            for sequence, frames in sorted(folders.seen.items())
        }
        folder.write("meta.json", f"{json.dumps({'videos': videos}, indent=1)}\n".encode())
        return counts

    return into_folder(config.output, write)


def write_webdataset(config: ExportConfig) -> Counter[str]:
    """One UNIT.tar for each mask shard."""
    inputs = inputs_of(config)
    write = partial(_write_tar, config, inputs)
    return into_folder(
        config.output, lambda folder: each_shard_with_images(config, inputs, partial(write, folder))
    )


def _write_pngs(
    config: ExportConfig, naming: Naming, names: FileNames, folder: ExportFolder, shard: str
) -> Counter[str]:
    rows, counts = rows_to_export(shard, config)
    for run in by_source(rows):
        for row, stem in zip(run, names.stems(run), strict=True):
            png = encode_mask_png(mask_of(row, config.decode))
            if row.frame_index is None:
                folder.write_png(row.source, png, naming)
            else:
                folder.write(f"{safe_key(row.source, is_folder=True)}/{stem}.png", png)
    return counts


class _VideoFolders:
    """Writes frames and masks into the folders of their sequences."""

    def __init__(self, config: ExportConfig, resolution: str, encode: Callable[[Mask], bytes]) -> None:
        self._config, self._resolution, self._encode = config, resolution, encode
        self._sources: dict[str, str] = {}
        self._inputs, self._names = inputs_of(config), FileNames(config, mask_dataset(config))
        self.seen: dict[str, list[str]] = defaultdict(list)
        """The frames in which the object is visible, by sequence."""

    def write(self, folder: ExportFolder) -> Counter[str]:
        """Returns the numbers of frames that were written and left out."""
        return each_shard_with_images(self._config, self._inputs, partial(self._write_shard, folder))

    def _write_shard(self, folder: ExportFolder, shard: str) -> Counter[str]:
        rows, counts = rows_to_export(shard, self._config)
        for run in by_source(rows):
            source = run[0].source
            if run[0].frame_index is None:
                raise GwmError(
                    f"format={self._config.format} has videos only, and {source} is a single image."
                )
            sequence = folder_of(source, sequence_name(source), self._sources)
            for row, name, jpeg in zip(run, self._names.stems(run), self._inputs.jpegs(run), strict=True):
                mask = mask_of(row, self._config.decode)
                folder.write(f"JPEGImages/{self._resolution}{sequence}/{name}.jpg", jpeg)
                folder.write(f"Annotations/{self._resolution}{sequence}/{name}.png", self._encode(mask))
                if mask.any():
                    self.seen[sequence].append(name)
        return counts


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
                archive.addfile(member, io.BytesIO(data))
    return counts


def encode_indexed_png(numbers: UInt8[np.ndarray, "H W"]) -> bytes:
    """PNG bytes of a picture that holds numbers, shown in the palette of PASCAL VOC and DAVIS; 0 is black."""
    picture = Image.fromarray(numbers)
    picture.putpalette(voc_palette().tobytes())
    encoded = BytesIO()
    picture.save(encoded, format="PNG")
    return encoded.getvalue()
