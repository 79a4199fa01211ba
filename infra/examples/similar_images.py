"""Removes near duplicates and searches by object, in outputs of `gwm segment write_embeddings=true`.

    python similar_images.py deduplicate MASKS KEPT.parquet     # prints each copy beside the image that is kept
    python similar_images.py search MASKS QUERIES               # prints the best matches of each mask in QUERIES

It needs scikit-learn, whose search is exact. For millions of images, put the same vectors into an index such as FAISS.
"""

import sys
from collections.abc import Iterator

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.parquet as pq
from sklearn.neighbors import NearestNeighbors

MIN_COPY_SIMILARITY = 0.9
"""The cosine similarity of two image embeddings from which one image counts as a copy; chosen on DUTS."""
QUERIES_AT_ONCE = 256
"""So many images are compared with all others at a time, which bounds the memory if many of them are alike."""
NUM_MATCHES = 5
"""The number of results that a search gives for each query."""


def read_rows(masks: str, column: str) -> tuple[pa.Table, npt.NDArray[np.float32]]:
    """Returns the rows that have this embedding, the widest images first, and their vectors at unit length."""
    rows = pq.read_table(f"{masks}/shards")
    rows = rows.filter(rows[column].is_valid())
    rows = rows.sort_by([("width_px", "descending"), ("source", "ascending"), ("frame_index", "ascending")])
    vectors = np.stack(rows[column].to_numpy()).astype(np.float32)  # products would overflow in int8
    return rows, vectors / np.linalg.norm(vectors, axis=1, keepdims=True)


def names_of(rows: pa.Table) -> list[str]:
    """Returns the name of each row's image, or that of its video with the frame's number."""
    places = zip(rows["source"].to_pylist(), rows["frame_index"].to_pylist(), strict=True)
    return [source if frame is None else f"{source}#{frame}" for source, frame in places]


def find_originals(vectors: npt.NDArray[np.float32]) -> npt.NDArray[np.int64]:
    """Returns for each row the first kept row of which it is a copy, or else its own number."""
    radius = np.sqrt(2 - 2 * MIN_COPY_SIMILARITY)  # the distance of two unit vectors with that cosine
    index = NearestNeighbors(radius=radius).fit(vectors)
    originals = np.full(len(vectors), -1)
    while len(undecided := np.flatnonzero(originals < 0)[:QUERIES_AT_ONCE]):
        for row, alike in zip(undecided, index.radius_neighbors(vectors[undecided])[1], strict=True):
            if originals[row] < 0:
                originals[alike[originals[alike] < 0]] = row
    return originals


def deduplicate(masks: str, kept: str) -> Iterator[tuple[str, str]]:
    """Writes the rows that are no copies to a Parquet file; yields the names of each copy and its original."""
    rows, vectors = read_rows(masks, "image_embedding")
    originals = find_originals(vectors)
    is_copy = originals != np.arange(len(rows))
    pq.write_table(rows.filter(~is_copy), kept)
    names = names_of(rows)
    for row in np.flatnonzero(is_copy):
        yield names[row], names[originals[row]]


def search(masks: str, queries: str) -> Iterator[tuple[str, ...]]:
    """Yields the name of each query, followed by those of the images whose objects are most like its own."""
    rows, vectors = read_rows(masks, "mask_embedding")
    query_rows, query_vectors = read_rows(queries, "mask_embedding")
    index = NearestNeighbors(n_neighbors=min(NUM_MATCHES, len(rows))).fit(vectors)
    names = names_of(rows)
    for query, matches in zip(names_of(query_rows), index.kneighbors(query_vectors)[1], strict=True):
        yield query, *(names[row] for row in matches)


if __name__ == "__main__":
    command = {"deduplicate": deduplicate, "search": search}[sys.argv[1]]
    for line in command(*sys.argv[2:]):
        print(*line, sep="\t")
