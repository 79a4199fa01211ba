"""How the time and the memory of `gwm export` grow with the number of images. The cases are `coco` and `parquet`.

The shards are synthetic: Full HD images with 30 round objects each, whose files are listed and compared as usual.
"""

from dataclasses import replace
from itertools import islice
from pathlib import Path

import cv2
import numpy as np
import pyarrow as pa
from common import EARLIER, measured, report, rounded, run_cases

from gwm.common.fingerprint import result_values
from gwm.config import SegmentConfig
from gwm.formats import manifest
from gwm.formats.dataset import Dataset, unit_id
from gwm.formats.masks import MaskRow, mask_table, with_times_and_boxes
from gwm.formats.rle import encode_mask
from gwm.inputs.checksums import checksum_of_bytes
from gwm.inputs.sources import find_images

SIZE_PX = 1080, 1920
NUM_OBJECTS = 30
IMAGES_PER_SHARD = 256
CONTENT = b"never decoded"
"""The bytes of every input file. An export compares them with the manifest, and reads no pixels."""


def crowd() -> MaskRow:
    """Returns the mask row of an image with NUM_OBJECTS discs."""
    labels = np.zeros(SIZE_PX, np.uint8)
    ids = list(range(1, NUM_OBJECTS + 1))
    for number in ids:
        cv2.circle(labels, (60 * number, 150 + 190 * (number % 5)), 20 + number, number, -1)
    return MaskRow(
        source="",
        height_px=SIZE_PX[0],
        width_px=SIZE_PX[1],
        mask_rle=encode_mask(labels > 0),
        area_fraction=float(np.mean(labels > 0)),
        quality=0.9,
        object_ids=ids,
        objects_rle=[encode_mask(labels == number) for number in ids],
        object_confidences=[0.8] * NUM_OBJECTS,
    )


def write_masks(folder: Path, num_images: int) -> str:
    """Writes this many input files, and a dataset of their masks with its manifest; returns the dataset's path."""
    images = folder / "images"
    images.mkdir(parents=True)
    for number in range(num_images):
        (images / f"{unit_id(number)}.jpg").write_bytes(CONTENT)
    config = SegmentConfig(images=str(images), output=str(folder / "masks"), write_objects=True)
    output = Dataset.open(
        config.output,
        kind="masks",
        values=result_values(config),
        root=str(images),
    )
    rows = mask_table([crowd()] * IMAGES_PER_SHARD, source="", segments=False, objects=True, confidences=True)
    rows = with_times_and_boxes(rows, (), output)
    sources = find_images(str(images), frames=False)
    entries = []
    while batch := [*islice(sources, IMAGES_PER_SHARD)]:
        keys = b"".join(manifest.input_key(source.name, source.size_bytes) for source in batch)
        versions = manifest.input_versions([checksum_of_bytes(CONTENT)] * len(batch), batch)
        metadata = {
            **rows.schema.metadata,
            b"source": batch[0].name,
            **manifest.shard_metadata(keys, 0, versions),
        }
        table = rows[: len(batch)].set_column(0, "source", pa.array([source.name for source in batch]))
        entry = output.write_shard(unit_id(batch[0].name), table.replace_schema_metadata(metadata))
        entries.append(replace(entry, versions=versions))
    manifest.write_part(output.url, entries)
    return output.url


def coco(folder: Path) -> None:
    """Compares the export of 100,000 images with that of 10,000. The memory is the peak of the command's process."""
    few, many = (
        ("-m", "gwm", "export", write_masks(folder / str(count), count), folder / "labels.json")
        for count in (10_000, 100_000)
    )
    few_s, few_mib = measured(*few)
    many_s, many_mib = measured(*many)
    case = "COCO of 100,000 images against 10,000"
    report(
        "exports", case, "times the time", many_s / few_s, at_most=11, **rounded(few_s=few_s, many_s=many_s)
    )
    memory = rounded(few_mib=few_mib, many_mib=many_mib)
    report("exports", case, "times the memory", many_mib / few_mib, at_most=1.5, **memory)
    if EARLIER:
        earlier_s, _ = measured(*few, checkout=EARLIER)
        report("exports", "COCO of 10,000 images", "times as fast as the earlier version", earlier_s / few_s)


def parquet(folder: Path) -> None:
    """Compares the memory for a million rows with that for 100,000."""
    few_mib, many_mib = (
        measured("-m", "gwm", "export", write_masks(folder / str(count), count), folder / "table.parquet")[1]
        for count in (100_000, 1_000_000)
    )
    case, memory = "Parquet of a million rows against 100,000", rounded(few_mib=few_mib, many_mib=many_mib)
    report("exports", case, "times the memory", many_mib / few_mib, at_most=1.5, **memory)


if __name__ == "__main__":
    run_cases(coco, parquet)
