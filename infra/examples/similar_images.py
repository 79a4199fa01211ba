"""Removes near duplicates and searches by object with scikit-learn, after `gwm segment write_embeddings=true`.

python similar_images.py deduplicate MASKS INPUTS KEPT.parquet    # INPUTS are those of gwm segment
python similar_images.py search MASKS QUERIES                     # QUERIES is another output, or the same
"""

import sys
from typing import Any

import cv2
import numpy as np
import pyarrow.parquet as pq
from sklearn.neighbors import NearestNeighbors

import gwm

MIN_SIMILARITY = 0.85  # the cosine of two image embeddings from which one image may be a copy of the other
MAX_DIFFERENCE = 8  # the thumbnails of equal pictures differ by no more levels, even after compression
MIN_MATCHES = 15  # so many matching keypoints tell a copy from another photograph of the same subject
SIFT = cv2.SIFT.create(300, 3, contrastThreshold=0.01, edgeThreshold=10, sigma=1.6, descriptorType=cv2.CV_8U)


def read_rows(masks: str, column: str) -> tuple[Any, list[tuple[str, int | None]], Any]:
    """Returns the rows that have this embedding, each once and the widest first, with their places and vectors."""
    rows = pq.read_table(f"{masks}/shards").sort_by([("width_px", "descending"), ("source", "ascending")])
    if not (rows := rows.filter(rows[column].is_valid())):
        sys.exit(f"No image of {masks} has a {column}: empty masks and failed images have none.")
    row_at = {(rows["source"][at].as_py(), rows["frame_index"][at].as_py()): at for at in range(len(rows))}
    rows = rows.take(list(row_at.values()))
    return rows, list(row_at), np.stack(rows[column].to_numpy()).astype(np.float32)


def features_of(image: Any) -> tuple[Any, ...]:
    """Returns an RGB image's thumbnail, and the SIFT keypoints and descriptors of a small copy."""
    size = [max(1, round(320 * side / max(image.shape))) for side in image.shape[1::-1]]
    small = cv2.resize(cv2.cvtColor(image, cv2.COLOR_RGB2GRAY), size, interpolation=cv2.INTER_AREA)
    return cv2.resize(image, (32, 32), interpolation=cv2.INTER_AREA), *SIFT.detectAndCompute(small, None)


def is_copy(first: Any, second: Any) -> bool:
    """Returns whether two images look equal, or shifting, scaling and rotating brings enough keypoints together."""
    (thumbnail, points, descriptors), (other_thumbnail, others, other_descriptors) = first, second
    is_equal = bool(cv2.absdiff(thumbnail, other_thumbnail).max() <= MAX_DIFFERENCE)
    if is_equal or min(len(points), len(others)) < MIN_MATCHES:
        return is_equal
    matches = cv2.BFMatcher(crossCheck=True).match(descriptors, other_descriptors)
    starts, ends = np.stack([(points[m.queryIdx].pt, others[m.trainIdx].pt) for m in matches], 1)
    return len(matches) >= MIN_MATCHES and cv2.estimateAffinePartial2D(starts, ends)[1].sum() >= MIN_MATCHES


def deduplicate(masks: str, inputs: str, kept: str) -> Any:
    """Yields each copy with its original, and then writes the other rows to a Parquet file."""
    rows, places, vectors = read_rows(masks, "image_embedding")
    images = gwm.read_masks(masks, columns=["source", "frame_index"], images=inputs).iter_rows()
    features = {(name, at): features_of(image) for name, at, image in map(dict.values, images) if image.size}
    index = NearestNeighbors(radius=1 - MIN_SIMILARITY, metric="cosine").fit(vectors)
    is_kept = np.ones(len(rows), np.bool_)
    for row in filter(is_kept.item, range(len(rows))):
        for other in index.radius_neighbors(vectors[[row]], return_distance=False)[0]:
            pair = features.get(places[row]), features.get(places[other])  # a changed input has none
            if other > row and is_kept[other] and all(pair) and is_copy(*pair):
                is_kept[other] = False
                yield places[other], places[row]
    pq.write_table(rows.filter(is_kept), kept)


def search(masks: str, queries: str, num_results: int = 5) -> Any:
    """Yields each query, followed by the images whose objects are most like its own."""
    _, places, vectors = read_rows(masks, "mask_embedding")
    _, query_places, query_vectors = read_rows(queries, "mask_embedding")
    index = NearestNeighbors(n_neighbors=min(num_results, len(places)), metric="cosine").fit(vectors)
    for query, results in zip(query_places, index.kneighbors(query_vectors)[1], strict=True):
        yield [query, *(places[row] for row in results)]


if __name__ == "__main__":
    commands: dict[str, Any] = {"deduplicate": deduplicate, "search": search}
    for line in commands[sys.argv[1]](*sys.argv[2:]):
        print(*(source if frame is None else f"{source}#{frame}" for source, frame in line), sep="\t")
