"""The columns of `write_embeddings`: the backbone's deepest features, averaged over an image and over its mask.

They are pooled after postprocessing, so that they describe the stored mask: with the objects of its tiles, and only
inside its region of interest. Vectors are int8, because Spark and DuckDB 1.2 cannot read Parquet's float16, and float32
would take four times the space.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from gwm.formats.dataset import Dataset, own_column
from gwm.formats.masks import MaskRow
from gwm.formats.rle import cell_coverage

EMBEDDING_TYPE = pa.list_(pa.int8())
"""A list of any length, because pyarrow cannot read back a null list of fixed size from Parquet."""
LARGEST_VALUE = 127
"""Each vector is scaled so that this is its largest magnitude. Only its direction has a meaning."""

Vector = npt.NDArray[np.int8]


@dataclass(frozen=True, slots=True)
class Embeddings:
    """The two vectors of one image or frame."""

    image: Vector | None = None
    mask: Vector | None = None
    """None if the mask is empty."""


def embeddings_of(rows: Sequence[MaskRow], features: Sequence[npt.NDArray[np.float16]]) -> list[Embeddings]:
    """Returns the embeddings of each row, given a feature map [C, h, w] for each row that has a mask."""
    remaining = iter(features)
    return [
        _pooled(next(remaining), row.mask_rle, row.size_px) if row.mask_rle else Embeddings() for row in rows
    ]


def _pooled(features: npt.NDArray[np.float16], mask_rle: bytes, size_px: Sequence[int]) -> Embeddings:
    """Averages the features of all patches, and again with each weighted by the share of it that the mask covers."""
    patches = features.astype(np.float32)
    coverage = cell_coverage(mask_rle, size_px, patches.shape[1:])
    return Embeddings(_quantized(patches.sum((1, 2))), _quantized(np.einsum("chw,hw->c", patches, coverage)))


def _quantized(vector: npt.NDArray[np.float32]) -> Vector | None:
    """Returns a vector's direction in int8, or None if it has none."""
    largest = np.abs(vector).max()
    return np.rint(vector / largest * LARGEST_VALUE).astype(np.int8) if largest else None


def with_embedding_columns(table: pa.Table, embeddings: Sequence[Embeddings], output: Dataset) -> pa.Table:
    """Adds `image_embedding` and `mask_embedding` to a table of masks. Both are null in a row with an error."""
    has_mask = table["error"].is_null().to_pylist()
    kept = [each if is_kept else Embeddings() for each, is_kept in zip(embeddings, has_mask, strict=True)]
    of_images = pa.array([each.image for each in kept], EMBEDDING_TYPE)
    of_masks = pa.array([each.mask for each in kept], EMBEDDING_TYPE)
    table = table.append_column(own_column(output, "image_embedding"), of_images)
    return table.append_column(own_column(output, "mask_embedding"), of_masks)
