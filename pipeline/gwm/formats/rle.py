"""Encodes and decodes masks as COCO's compressed run lengths (RLE), whose runs go down the columns."""

from collections.abc import Sequence
from itertools import accumulate, pairwise

import cv2
import numpy as np
import numpy.typing as npt
from pycocotools import mask as coco

from gwm_model.detector.objects import Box
from gwm_model.images import resize_map

LONGEST_RUN_CHARACTERS = 7
CHARACTER_LIMITS = 16 * 32 ** np.arange(LONGEST_RUN_CHARACTERS)
"""A number from each of these on needs one more character."""
CONTINUED_CHARACTERS = bytes(range(ord("0") + 32, ord("0") + 64))
"""The characters with the continuation bit, after which the same run length has another character."""


def encode_edges(edges: npt.NDArray[np.int64], height_px: int, width_px: int) -> bytes:
    """As `encode_mask`, from the pixels at which runs of foreground start and stop, counted down the columns."""
    bounds = np.concatenate([[0], edges, [height_px * width_px]])
    counts = bounds[1:] - bounds[:-1]
    runs = {"size": [height_px, width_px], "counts": counts if counts[-1] else counts[:-1]}
    return bytes(coco.frPyObjects(runs, height_px, width_px)["counts"])


def encode_box(mask: npt.NDArray[np.bool_], left: int, top: int, size_px: Sequence[int]) -> bytes:
    """Like `encode_mask`, for an image of this size that is empty outside the box that `mask` fills."""
    return encode_boxes([(mask, left, top)], size_px)[0]


def encode_boxes(
    boxes: Sequence[tuple[npt.NDArray[np.bool_], int, int]], size_px: Sequence[int]
) -> list[bytes]:
    """Does what `encode_box` does for each of an image's masks with its left and top, in a fraction of the time."""
    if not boxes:
        return []
    height_px, width_px = size_px
    layouts = []
    by_mask = []
    for mask, left, top in boxes:
        height, width = mask.shape
        stride = min(
            height + 1, height_px
        )  # an empty pixel ends each column, unless runs go on in the next one
        pixels = np.zeros(width * stride + 2, np.bool_)
        pixels[1:-1].reshape(width, stride)[:, :height] = mask.T
        by_mask.append((pixels[1:] != pixels[:-1]).nonzero()[0])
        layouts.append((left * height_px + top, stride))
    num_edges = np.array([*map(len, by_mask)])
    starts, strides = np.repeat(layouts, num_edges, 0).T
    edges = np.concatenate(by_mask)
    edges += starts + edges // strides * (height_px - strides)

    # Each mask's runs end at its edges, and at the end of the image.
    ends = np.insert(edges, num_edges.cumsum(), height_px * width_px)
    places = np.arange(len(ends)) - (np.cumsum(num_edges + 1) - num_edges - 1).repeat(num_edges + 1)
    runs = np.where(places == 0, ends, np.diff(ends, prepend=0))
    is_stored = (places == 0) | (runs > 0)
    return _compressed(runs[is_stored], places[is_stored])


def _compressed(runs: npt.NDArray[np.int64], places: npt.NDArray[np.int64]) -> list[bytes]:
    """Returns the COCO RLE strings of several masks, given all their run lengths and the place of each in its mask."""
    numbers = np.where(places > 2, runs - np.roll(runs, 2), runs)
    magnitudes = np.maximum(numbers, ~numbers)
    lengths = 1 + CHARACTER_LIMITS.searchsorted(magnitudes, side="right")
    stops = lengths.cumsum()
    starts = stops - lengths
    shifts = 5 * (np.arange(stops[-1]) - starts.repeat(lengths))
    codes = (numbers.repeat(lengths) >> shifts & 31) + 32
    codes[stops - 1] -= 32
    text = (codes + ord("0")).astype(np.uint8).tobytes()
    return [text[start:stop] for start, stop in pairwise([*starts[places == 0].tolist(), len(text)])]


def encode_mask(mask: npt.NDArray[np.bool_]) -> bytes:
    """COCO compressed run lengths of a mask [H, W]."""
    pixels = cv2.transpose(np.asarray(mask, np.uint8)).ravel()  # in a tenth of NumPy's time
    edges = np.flatnonzero(pixels[1:] != pixels[:-1]) + 1
    return encode_edges(np.insert(edges, 0, 0) if pixels[0] else edges, *mask.shape)


def encode_labels(
    bounds: npt.NDArray[np.int64], labels: npt.NDArray[np.int64], num_labels: int, size_px: Sequence[int]
) -> list[bytes]:
    """As `encode_mask` for each label of a map, from its runs' bounds and labels. Neighbouring runs must differ."""
    runs = np.stack([bounds[:-1], bounds[1:]], 1)
    return [
        encode_edges(runs.take(np.flatnonzero(labels == label), 0).ravel(), *size_px)
        for label in range(num_labels)
    ]


def decode_mask(rle: bytes, height_px: int, width_px: int) -> npt.NDArray[np.bool_]:
    """Decodes COCO RLE into a mask [H, W]. Raises ValueError if the runs cover more than H x W pixels.

    pycocotools is not used, because it warns on every call with NumPy 2 and takes three times as long in HD.
    """
    runs, num_pixels = run_lengths(rle), height_px * width_px
    if (rest := num_pixels - runs.sum()) < 0 or ((runs < 0) | (runs > num_pixels)).any():
        raise ValueError(f"its RLE does not fit {width_px} x {height_px} pixels")
    values = np.append(np.arange(len(runs)) % 2, 0).astype(np.uint8)
    columns = values.repeat(np.append(runs, rest)).reshape(width_px, height_px)
    return (
        cv2.transpose(columns).view(np.bool_) if columns.size else np.zeros((height_px, width_px), np.bool_)
    )


def decode_in_box(rle: bytes, size_px: Sequence[int]) -> tuple[npt.NDArray[np.bool_], Box]:
    """Returns a mask within its tight box, and that box. The time does not depend on the image's width."""
    box = tight_box(rle, size_px)
    height_px = size_px[0]
    ends = np.append(run_lengths(rle).cumsum(), box.right * height_px).clip(
        box.left * height_px, box.right * height_px
    )
    values = np.append(np.arange(len(ends) - 1) % 2 == 1, False)
    columns = values.repeat(np.diff(ends, prepend=box.left * height_px)).reshape(-1, height_px)
    return columns.T[box.top : box.bottom].copy(), box


def cell_coverage(rle: bytes, size_px: Sequence[int], grid: Sequence[int]) -> npt.NDArray[np.float32]:
    """Returns the share that a mask covers of each cell in a grid over its image, without decoding its pixels."""
    height_px, width_px = size_px
    num_rows = grid[0]
    runs = np.append(0, run_lengths(rle))
    foreground_runs = runs * (np.arange(len(runs)) % 2 == 0)
    row_edges = np.linspace(0, height_px, num_rows + 1)[:, None] + height_px * np.arange(width_px)
    foreground_before = np.interp(row_edges, runs.cumsum(), foreground_runs.cumsum())
    by_pixel_column = np.diff(foreground_before, axis=0) * (num_rows / height_px)
    return resize_map(by_pixel_column, grid)


def _stored_numbers(rle: bytes) -> npt.NDArray[np.int64]:
    """Decodes the numbers of a COCO RLE string. A character has five bits, lowest first, and a continuation bit."""
    codes = np.frombuffer(rle, np.uint8).astype(np.int64) - ord("0")
    ends = np.flatnonzero(codes & 32 == 0)
    lengths = np.diff(ends, prepend=-1)
    if lengths.sum() < len(codes) or lengths.max(initial=0) > LONGEST_RUN_CHARACTERS:
        raise ValueError("its RLE has a number that does not end")
    numbers = (codes[ends] & 15) - (codes[ends] & 16)
    for back in range(1, lengths.max(initial=0)):
        numbers = np.where(lengths > back, numbers * 32 + (codes[ends - back] & 31), numbers)
    return np.asarray(numbers)


def run_lengths(rle: bytes | str) -> npt.NDArray[np.int64]:
    """Decodes a COCO RLE string to run lengths."""
    return _undo_differences(_stored_numbers(rle.encode() if isinstance(rle, str) else rle))


def check_runs(runs: npt.NDArray[np.int64], height_px: int, width_px: int) -> None:
    """Raises ValueError unless run lengths fill exactly an image of this size."""
    if runs.sum() != height_px * width_px or (runs < 0).any():
        raise ValueError(f"a mask does not fit {width_px} x {height_px} pixels")


def overlap_areas(one: bytes, other: bytes, height_px: int, width_px: int) -> tuple[int, int, int]:
    """Returns the pixels of two masks and of their intersection, without decoding them. Raises as `check_runs`."""
    runs, other_runs = run_lengths(one), run_lengths(other)
    check_runs(runs, height_px, width_px)
    check_runs(other_runs, height_px, width_px)
    foreground_runs = runs * (np.arange(len(runs)) % 2)
    # The first mask's pixels up to the end of each of the other's runs.
    covered = np.interp(
        other_runs.cumsum(), np.append(0, runs.cumsum()), np.append(0, foreground_runs.cumsum())
    )
    return int(foreground_runs.sum()), int(other_runs[1::2].sum()), round(np.diff(covered)[::2].sum())


def run_lengths_of_each(rles: Sequence[bytes]) -> list[npt.NDArray[np.int64]]:
    """Does what `run_lengths` does for each of many small masks, in a fraction of the time."""
    numbers = _stored_numbers(b"".join(rles))
    counts = [len(rle.translate(None, CONTINUED_CHARACTERS)) for rle in rles]
    if sum(counts) != len(numbers) or any(rle[-1] in CONTINUED_CHARACTERS for rle in rles if rle):
        raise ValueError("its RLE has a number that does not end")
    return [_undo_differences(numbers[start:stop]) for start, stop in pairwise(accumulate(counts, initial=0))]


def _undo_differences(numbers: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
    """Turns stored numbers into run lengths, in place. From the fourth on, each is relative to the last but one."""
    for first in (1, 2):
        numbers[first::2] = numbers[first::2].cumsum()
    return numbers


def is_empty(rle: bytes) -> bool:
    """Whether a mask has only its first run, which is background. This decodes nothing."""
    return len(rle.lstrip(CONTINUED_CHARACTERS)) <= 1


def tight_box(rle: bytes, size_px: Sequence[int]) -> Box:
    """Returns the smallest box around a mask's pixels; all its edges are 0 if there are none."""
    xywh = coco.toBbox({"size": size_px, "counts": rle})
    return Box.from_xywh(*map(int, xywh))
