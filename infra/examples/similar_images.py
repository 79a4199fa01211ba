"""Removes near duplicates and searches by object with scikit-learn, after `gwm segment write_embeddings=true`.

python similar_images.py deduplicate MASKS FOLDER KEPT.parquet    # FOLDER has the image and video files
python similar_images.py search MASKS QUERIES                     # QUERIES is another output, or the same
"""

import sys
from collections.abc import Iterator
from functools import lru_cache
from typing import Any

import cv2
import numpy as np
import pyarrow.parquet as pq
from sklearn.neighbors import NearestNeighbors
from sklearn.preprocessing import normalize

MIN_SIMILARITY = 0.85  # the cosine of two image embeddings from which one image may be a copy of the other
MIN_MATCHES = 15  # so many matching keypoints tell a copy from another photograph of the same subject
Place = tuple[str, int | None]  # a file's name, and in a video the frame's number


def read_rows(masks: str, column: str) -> tuple[Any, list[Place], Any]:
    """Returns the rows that have this embedding, the widest images first, with their places and unit vectors."""
    rows = pq.read_table(f"{masks}/shards").sort_by([("width_px", "descending"), ("source", "ascending")])
    rows = rows.filter(rows[column].is_valid())
    places = list(zip(rows["source"].to_pylist(), rows["frame_index"].to_pylist(), strict=True))
    return rows, places, normalize(np.stack(rows[column].to_numpy()).astype(np.float32))


@lru_cache(1024)
def keypoints_of(folder: str, place: Place) -> tuple[Any, Any]:
    """Returns the positions and SIFT descriptors of the keypoints in an image or frame."""
    file = cv2.VideoCapture(f"{folder}/{place[0]}", cv2.CAP_FFMPEG)
    file.set(cv2.CAP_PROP_POS_FRAMES, place[1] or 0)
    if (image := file.read()[1]) is None:
        raise OSError(f"OpenCV cannot read {folder}/{place[0]}.")
    scale = 320 / max(image.shape)
    small = cv2.resize(image, None, fx=scale, fy=scale, interpolation=cv2.INTER_AREA)
    points, descriptors = cv2.SIFT.create(300, contrastThreshold=0.01).detectAndCompute(small, None)
    return cv2.KeyPoint.convert(points), descriptors


def is_copy(folder: str, first: Place, second: Place) -> bool:
    """Returns whether shifting, scaling and rotating one image brings enough of its keypoints onto the other's."""
    (points, descriptors), (others, other_descriptors) = (keypoints_of(folder, at) for at in (first, second))
    if min(len(points), len(others)) < MIN_MATCHES:
        return False
    matches = cv2.BFMatcher(crossCheck=True).match(descriptors, other_descriptors)
    starts, ends = points[[m.queryIdx for m in matches]], others[[m.trainIdx for m in matches]]
    return len(matches) >= MIN_MATCHES and cv2.estimateAffinePartial2D(starts, ends)[1].sum() >= MIN_MATCHES


def deduplicate(masks: str, folder: str, kept: str) -> Iterator[tuple[Place, Place]]:
    """Yields each copy with its original, and then writes the other rows to a Parquet file."""
    rows, places, vectors = read_rows(masks, "image_embedding")
    index = NearestNeighbors(radius=np.sqrt(2 - 2 * MIN_SIMILARITY)).fit(vectors)
    is_kept = np.ones(len(rows), np.bool_)
    for row in filter(is_kept.item, range(len(rows))):
        for other in index.radius_neighbors(vectors[[row]], return_distance=False)[0]:
            if other > row and is_kept[other] and is_copy(folder, places[row], places[other]):
                is_kept[other] = False
                yield places[other], places[row]
    pq.write_table(rows.filter(is_kept), kept)


def search(masks: str, queries: str, num_results: int = 5) -> Iterator[list[Place]]:
    """Yields each query, followed by the images whose objects are most like its own."""
    _, places, vectors = read_rows(masks, "mask_embedding")
    _, query_places, query_vectors = read_rows(queries, "mask_embedding")
    index = NearestNeighbors(n_neighbors=min(num_results, len(places))).fit(vectors)
    for query, results in zip(query_places, index.kneighbors(query_vectors)[1], strict=True):
        yield [query, *(places[row] for row in results)]


if __name__ == "__main__":
    commands: dict[str, Any] = {"deduplicate": deduplicate, "search": search}
    for line in commands[sys.argv[1]](*sys.argv[2:]):
        print(*(source if frame is None else f"{source}#{frame}" for source, frame in line), sep="\t")
