"""Decides from file names alone which images of a folder are the frames of a video, and in what order."""

import posixpath
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import pairwise

from gwm.inputs.kinds import FRAME_SUFFIXES, IMAGE_SUFFIXES, stem_of, suffix_of
from gwm.io.listing import SEPARATOR

TO_ZEROS = str.maketrans("123456789", "0" * 9)
"""The table with which `str.translate` turns each digit into 0."""
NUMBER = re.compile(r"(\d+)")
UNIX_TIME = re.compile(r"(?<!\d)(\d{10})\.(\d{1,9})(?!\d)")
"""Matches a Unix time with a fraction in a file name, where .5 must sort after .25."""
FEWEST_FRAMES = 3
"""The fewest numbered images that are detected as a video. Any two numbers would have a constant step."""


def frames_among(urls: Iterable[str]) -> list[str]:
    """Returns the files of one folder that are its video frames, in order.

    Numbers anywhere in a name sort by value. Sequences that reuse the same numbers follow each other, longest first. A
    few images whose names start like no other, such as `snapshot.jpg`, are left out.
    """
    urls = [*urls]
    if _differ_only_in_digits(urls):
        return sorted(urls)  # numbers of one width sort as text does
    pictures = [url for url in urls if suffix_of(url) in IMAGE_SUFFIXES and not stem_of(url).startswith(".")]
    numbered = [url for url in pictures if NUMBER.search(stem_of(url))]
    pictures = [url for url in numbered if suffix_of(url) in FRAME_SUFFIXES] or numbered or pictures
    starts = Counter(map(_start, pictures))
    alike = [url for url in pictures if starts[_start(url)] > 1]
    frames = sorted(alike if 2 * len(alike) > len(pictures) else pictures)
    if (
        len({stem_of(url).rstrip("0123456789") for url in frames}) == 1
    ):  # a counter, whatever stands before it
        return sorted(frames, key=_numbers)
    frames.sort(key=_natural)
    if len(set(map(_numbers, frames))) < len(frames):
        lengths = Counter(map(pattern_of, frames))
        frames.sort(key=lambda url: (-lengths[pattern_of(url)], pattern_of(url)))
    return frames


def is_reordered(urls: Sequence[str]) -> bool:
    """Whether a folder's frames differ from those of earlier versions, which sorted files by a trailing number."""
    numbered = [
        url for url in urls if suffix_of(url) in FRAME_SUFFIXES and re.match(r"(?!\.).*\d$", stem_of(url))
    ]
    return bool(numbered) and sorted(numbered, key=lambda url: (_numbers(url)[-1], url)) != frames_among(urls)


def pattern_of(url: str) -> str:
    """Returns an image's stem with each number replaced by 0: `00012-capture.jpg` gives `0-capture`."""
    return NUMBER.sub("0", stem_of(url))


def shapes_of(urls: Sequence[str]) -> set[str]:
    """Returns the distinct URLs that remain if each digit is 0. They have the same `pattern_of`, and are often few."""
    return {*SEPARATOR.join(urls).translate(TO_ZEROS).split(SEPARATOR)} if urls else set()


def are_one_sequence(frames: Sequence[str]) -> bool:
    """Whether the names have numbers, and differ in nothing else."""
    return len(set(map(pattern_of, shapes_of(frames)))) == 1 and bool(_numbers(frames[0]))


def are_counted(frames: Sequence[str]) -> bool:
    """Whether the frames are one sequence, and one of the numbers in their names rises in (almost) even steps."""
    if len(frames) < FEWEST_FRAMES or not are_one_sequence(frames):
        return False
    for numbers in zip(*map(_numbers, frames), strict=True):
        step = min(after - before for before, after in pairwise(numbers))
        if numbers[-1] - numbers[0] < 2 * step * len(numbers) and step > 0:
            return True
    return False


def _differ_only_in_digits(urls: Sequence[str]) -> bool:
    """Whether all files may be frames, and have names of one shape in one folder."""
    if len(shapes_of(urls)) != 1 or posixpath.dirname(min(urls)) != posixpath.dirname(max(urls)):
        return False
    return suffix_of(urls[0]) in FRAME_SUFFIXES and not stem_of(urls[0]).startswith(".")


def _start(url: str) -> str:
    return NUMBER.split(stem_of(url), maxsplit=1)[0]


def _numbers(url: str) -> tuple[int, ...]:
    return tuple(map(int, NUMBER.findall(stem_of(url))))


def _natural(url: str) -> list[str | int]:
    """Returns a natural sort key for a file name, so that `9` sorts before `10`."""
    stem = UNIX_TIME.sub(lambda time: f"{time[1]}.{time[2]:0<9}", stem_of(url))
    return [int(part) if place % 2 else part for place, part in enumerate(NUMBER.split(stem))]
