"""Which pictures of a folder are the frames of a video, and in what order, by their names alone."""

import posixpath
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import pairwise

from gwm.inputs.kinds import FRAME_SUFFIXES, IMAGE_SUFFIXES, suffix_of

NUMBER = re.compile(r"(\d+)")
UNIX_TIME = re.compile(r"(?<!\d)(\d{10})\.(\d{1,9})(?!\d)")
"""Seconds with a fraction, in which .5 comes after .25."""
FEWEST_FRAMES = 3
"""Two images are photographs, because any two numbers have a constant step."""


def frames_among(urls: Iterable[str]) -> list[str]:
    """The files of one folder that are its frames, in order.

    Numbers count by their value, wherever they stand in a name. Sequences that use the same numbers follow each other,
    the longest first. A few pictures whose names begin like no other, as `snapshot.jpg`, are no frames.
    """
    pictures = [url for url in urls if suffix_of(url) in IMAGE_SUFFIXES and not _stem(url).startswith(".")]
    numbered = [url for url in pictures if NUMBER.search(_stem(url))]
    pictures = [url for url in numbered if suffix_of(url) in FRAME_SUFFIXES] or numbered or pictures
    starts = Counter(map(_start, pictures))
    alike = [url for url in pictures if starts[_start(url)] > 1]
    frames = sorted(alike if 2 * len(alike) > len(pictures) else pictures)
    if len({_stem(url).rstrip("0123456789") for url in frames}) == 1:  # a counter, whatever stands before it
        return sorted(frames, key=_numbers)
    frames.sort(key=_natural)
    if len(set(map(_numbers, frames))) < len(frames):
        lengths = Counter(map(pattern_of, frames))
        frames.sort(key=lambda url: (-lengths[pattern_of(url)], pattern_of(url)))
    return frames


def is_reordered(urls: Sequence[str]) -> bool:
    """Whether earlier versions took other frames of a folder's files: all that end in a number, sorted by that."""
    numbered = [
        url for url in urls if suffix_of(url) in FRAME_SUFFIXES and re.match(r"(?!\.).*\d$", _stem(url))
    ]
    return bool(numbered) and sorted(numbered, key=lambda url: (_numbers(url)[-1], url)) != frames_among(urls)


def pattern_of(url: str) -> str:
    """A picture's name with a 0 for each of its numbers: `0-capture` of `00012-capture.jpg`."""
    return NUMBER.sub("0", _stem(url))


def are_one_sequence(frames: Sequence[str]) -> bool:
    """Whether the names have numbers, and differ in nothing else."""
    return len(set(map(pattern_of, frames))) == 1 and bool(_numbers(frames[0]))


def are_counted(frames: Sequence[str]) -> bool:
    """Whether the frames are one sequence, and one of the numbers in their names rises in (almost) even steps."""
    if len(frames) < FEWEST_FRAMES or not are_one_sequence(frames):
        return False
    for numbers in zip(*map(_numbers, frames), strict=True):
        step = min(after - before for before, after in pairwise(numbers))
        if numbers[-1] - numbers[0] < 2 * step * len(numbers) and step > 0:
            return True
    return False


def _stem(url: str) -> str:
    return posixpath.splitext(posixpath.basename(url))[0]


def _start(url: str) -> str:
    return NUMBER.split(_stem(url), maxsplit=1)[0]


def _numbers(url: str) -> tuple[int, ...]:
    return tuple(map(int, NUMBER.findall(_stem(url))))


def _natural(url: str) -> list[str | int]:
    """Text and numbers of a name in turn, so that `9` sorts before `10`."""
    stem = UNIX_TIME.sub(lambda time: f"{time[1]}.{time[2]:0<9}", _stem(url))
    return [int(part) if place % 2 else part for place, part in enumerate(NUMBER.split(stem))]
