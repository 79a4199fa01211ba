"""MOTChallenge's text files: where they lie, and which of their boxes count."""

import posixpath
from collections.abc import Collection
from contextlib import suppress

import numpy as np
from scipy.optimize import linear_sum_assignment

from gwm.common.console import printable
from gwm.common.errors import GwmError
from gwm.extras.evaluate.track_metrics import Rows, overlaps
from gwm.io import storage

DISTRACTORS = (2, 7, 8, 12)
"""MOT17's classes of riders, people who never move, dummies and reflections."""
LARGEST = 1e12


def find_mot_files(root: str) -> dict[str, str]:
    """By their sequences: the file itself, or all SEQUENCE/gt/gt.txt below it, or else all SEQUENCE.txt."""
    root = storage.absolute(root)
    urls = storage.list_files(root) if storage.is_folder(root) else filter(storage.exists, [root])
    texts = sorted(
        url for url in urls if url.endswith(".txt") and not posixpath.basename(url).startswith(".")
    )
    if not texts:
        raise GwmError(
            f"{root} has no tracks as MOTChallenge writes them: SEQUENCE.txt or SEQUENCE/gt/gt.txt."
        )
    ending = "/gt/gt.txt" if any(url.endswith("/gt/gt.txt") for url in texts) else ".txt"
    stems = {url.removesuffix(ending): url for url in texts if url.endswith(ending)}
    return {stem[len(root) + 1 :] or posixpath.basename(stem): url for stem, url in stems.items()}


def paired(truth: Collection[str], found: Collection[str]) -> dict[str, str]:
    """The result of each true sequence that has one: that of its path, or the only one with its last name."""
    pairs = {}
    for name in truth:
        rivals, namesakes = (
            [each for each in names if posixpath.basename(each) == posixpath.basename(name)]
            for names in (truth, found)
        )
        if name in found or len(rivals) == len(namesakes) == 1:
            pairs[name] = name if name in found else namesakes[0]
    return pairs


def parse_mot(content: bytes, name: str) -> np.ndarray:
    """The columns of `Rows`, then the flag and the class; GwmError names a line that is none of MOTChallenge."""
    rows = dict[tuple[float, float], list[float]]()
    for number, line in enumerate(content.decode("utf-8-sig", "replace").splitlines(), 1):
        if not line.strip():
            continue
        values = []
        with suppress(ValueError):
            values = [*map(float, line.replace(",", " ").replace(";", " ").split())]
        if len(values) < 6 or not all(abs(each) < LARGEST for each in values[:6]) or min(values[4:6]) < 0:
            raise GwmError(
                f"Line {number} of {printable(name)} is not frame, number, left, top, width, height."
            )
        frame, track, left, top, width, height, flag, *_ = *values, 1.0
        if (frame, track) in rows:
            raise GwmError(f"{printable(name)} has object {track:g} twice in frame {frame:g}.")
        # Of ten columns, the last three are a place in the world.
        kind = values[7] if len(values) == 9 else 1.0
        rows[frame, track] = [frame, track, left, top, left + width, top + height, flag, kind]
    return np.reshape([*rows.values()], (-1, 8))


def counted(truth: np.ndarray, found: np.ndarray) -> tuple[Rows, Rows]:
    """Without true boxes whose flag is 0, and without found ones that match a distractor among these."""
    is_ignored, is_kept = truth[:, 6] == 0, np.ones(len(found), bool)
    if (is_distractor := is_ignored & np.isin(truth[:, 7], DISTRACTORS)).any():
        for rows, columns, iou in overlaps(truth[:, :6], found[:, :6]):
            i, j = linear_sum_assignment(iou * (iou >= 0.5), maximize=True)
            is_kept[columns[j]] = ~is_distractor[rows[i]] | (iou[i, j] < 0.5)
    return truth[~is_ignored, :6], found[is_kept, :6]
