"""Writes masks as PNGs, also in the folders of DAVIS 2016 and YouTube-VOS, and as tar files of WebDataset.

| format      | images                             | masks                                         |
|-------------|------------------------------------|-----------------------------------------------|
| png         | none                               | PHOTO.png, VIDEO/00000.png: 0, 255            |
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
    each_shard,
    each_shard_with_images,
    folder_of,
    mask_dataset,
    mask_of,
    rows_to_export,
)
from gwm.formats.manifest import unit_of
from gwm.formats.masks import Inputs
from gwm.formats.names import safe_key, sequence_name, write_mask
from gwm.formats.record import Naming
from gwm.io import storage
from gwm.io.storage import write_json
from gwm.media.images import Mask
from gwm.media.pictures import encode_mask_png, voc_palette

DESCRIPTION = ("source", "frame_index", "height_px", "width_px", "area_fraction", "quality")


def write_png(config: ExportConfig) -> Counter[str]:
    """One PNG for each mask, named as in `gwm segment`; a video has a folder of frames."""
    dataset = mask_dataset(config)
    return each_shard(dataset, partial(_write_pngs, config, dataset.naming, FileNames(config, dataset)))


def write_davis(config: ExportConfig) -> Counter[str]:
    """Frames and masks of videos in the layout of DAVIS 2016."""
    folders = _VideoFolders(config, "480p", encode_mask_png)
    return each_shard_with_images(config, folders.inputs, folders)


def write_youtube_vos(config: ExportConfig) -> Counter[str]:
    """Frames and masks of videos in the layout of YouTube-VOS, with meta.json."""
    folders = _VideoFolders(config, "", lambda mask: encode_indexed_png(mask.astype(np.uint8)))
    counts = each_shard_with_images(config, folders.inputs, folders)
    videos = {
        sequence: {"objects": {"1": {"category": "object", "frames": sorted(frames)}}}
        for sequence, frames in sorted(folders.seen.items())
    }
    write_json(storage.join(config.output, "meta.json"), {"videos": videos})
    return counts


def write_webdataset(config: ExportConfig) -> Counter[str]:
    """One UNIT.tar for each mask shard."""
    inputs = Inputs(str(config.images), config.decode)
    return each_shard_with_images(config, inputs, partial(_write_tar, config, inputs))


def _write_pngs(config: ExportConfig, naming: Naming, names: FileNames, shard: str) -> Counter[str]:
    rows, counts = rows_to_export(shard, config)
    for run in by_source(rows):
        for row, stem in zip(run, names.stems(run), strict=True):
            mask = mask_of(row, config.decode)
            if row.frame_index is None:
                write_mask(row.source, mask, config.output, naming)
            else:
                url = storage.join(config.output, safe_key(row.source, is_folder=True), f"{stem}.png")
                storage.write_bytes(url, encode_mask_png(mask))
    return counts


class _VideoFolders:
    """Writes a shard's frames and masks into the folders of their sequences."""

    def __init__(self, config: ExportConfig, resolution: str, encode: Callable[[Mask], bytes]) -> None:
        self._config, self._encode = config, encode
        self._sources: dict[str, str] = {}
        self.inputs = Inputs(str(config.images), config.decode)
        self._names = FileNames(config, mask_dataset(config))
        self._images = storage.join(config.output, "JPEGImages", resolution)
        self._masks = storage.join(config.output, "Annotations", resolution)
        self.seen: dict[str, list[str]] = defaultdict(list)
        """The frames in which the object is visible, by sequence."""

    def __call__(self, shard: str) -> Counter[str]:
        """Returns the numbers of frames that were written and left out."""
        rows, counts = rows_to_export(shard, self._config)
        for run in by_source(rows):
            source = run[0].source
            if run[0].frame_index is None:
                raise GwmError(
                    f"format={self._config.format} has videos only, and {source} is a single image."
                )
            sequence = folder_of(source, sequence_name(source), self._sources)
            for row, name, jpeg in zip(run, self._names.stems(run), self.inputs.jpegs(run), strict=True):
                mask = mask_of(row, self._config.decode)
                storage.write_bytes(storage.join(self._images, sequence, f"{name}.jpg"), jpeg)
                storage.write_bytes(storage.join(self._masks, sequence, f"{name}.png"), self._encode(mask))
                if mask.any():
                    self.seen[sequence].append(name)
        return counts


def _write_tar(config: ExportConfig, inputs: Inputs, shard: str) -> Counter[str]:
    unit = unit_of(shard)
    rows, counts = rows_to_export(shard, config)
    if not rows:
        return counts
    images = (jpeg for run in by_source(rows) for jpeg in inputs.jpegs(run))
    with (
        storage.open_write(storage.join(config.output, f"{unit}.tar")) as file,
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
