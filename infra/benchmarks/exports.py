"""How the time and the memory of `gwm export` grow with the number of images. The only case is `coco`.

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
from gwm.formats.masks import MASK_SCHEMA_VERSION, MaskRow, encode_mask, mask_table, with_times_and_boxes
from gwm.inputs.checksums import checksum_of_bytes
from gwm.inputs.sources import find_images

SIZE_PX, NUM_OBJECTS, SHARD_IMAGES = (1080, 1920), 30, 256
CONTENT = b"never decoded"


def crowd() -> MaskRow:
    """The row of an image with its objects."""
    numbers, ids = np.zeros(SIZE_PX, np.uint8), [*range(1, NUM_OBJECTS + 1)]
    for number in ids:
        cv2.circle(numbers, (60 * number, 150 + 190 * (number % 5)), 20 + number, number, -1)
    return MaskRow(
        source="",
        height_px=SIZE_PX[0],
        width_px=SIZE_PX[1],
        mask_rle=encode_mask(numbers > 0),
        area_fraction=float(np.mean(numbers > 0)),
        quality=0.9,
        object_ids=ids,
        objects_rle=[encode_mask(numbers == number) for number in ids],
        object_confidences=[0.8] * NUM_OBJECTS,
    )


def write_masks(folder: Path, num_images: int) -> str:
    """Writes so many inputs, and their masks with the manifest; returns the output."""
    (images := folder / "images").mkdir(parents=True)
    for number in range(num_images):
        (images / f"{unit_id(number)}.jpg").write_bytes(CONTENT)
    config = SegmentConfig(images=str(images), output=str(folder / "masks"), write_objects=True)
    output = Dataset.open(
        config.output,
        kind="masks",
        values=result_values(config),
        schema_version=MASK_SCHEMA_VERSION,
        root=str(images),
    )
    rows = mask_table([crowd()] * SHARD_IMAGES, source="", segments=False, objects=True, confidences=True)
    rows, sources, entries = (
        with_times_and_boxes(rows, (), output),
        find_images(str(images), frames=False),
        [],
    )
    while some := [*islice(sources, SHARD_IMAGES)]:
        keys = b"".join(manifest.input_key(each.name, each.size_bytes) for each in some)
        versions = manifest.input_versions([checksum_of_bytes(CONTENT)] * len(some), some)
        metadata = {
            **rows.schema.metadata,
            b"source": some[0].name,
            **manifest.shard_metadata(keys, 0, versions),
        }
        table = rows[: len(some)].set_column(0, "source", pa.array([each.name for each in some]))
        entry = output.write_shard(unit_id(some[0].name), table.replace_schema_metadata(metadata))
        entries.append(replace(entry, versions=versions))
    manifest.write_part(output.url, entries)
    return output.url


def coco(folder: Path) -> None:
    """100,000 images against 10,000. The memory is the peak of the command's own process."""
    few, many = (
        ("-m", "gwm", "export", write_masks(folder / str(count), count), folder / "labels.json")
        for count in (10_000, 100_000)
    )
    (few_s, few_mib), (many_s, many_mib) = measured(*few), measured(*many)
    case = "COCO of 100,000 images against 10,000"
    report(
        "exports", case, "times the time", many_s / few_s, at_most=11, **rounded(few_s=few_s, many_s=many_s)
    )
    memory = rounded(few_mib=few_mib, many_mib=many_mib)
    report("exports", case, "times the memory", many_mib / few_mib, at_most=1.5, **memory)
    if EARLIER:
        earlier_s, _ = measured(*few, checkout=EARLIER)
        report("exports", "COCO of 10,000 images", "times as fast as the earlier version", earlier_s / few_s)


if __name__ == "__main__":
    run_cases(coco)
