"""Finds and reads MOTChallenge text files, and selects the boxes that are scored."""

import posixpath
from array import array
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence

import numpy as np
from scipy.optimize import linear_sum_assignment

from gwm.common.console import printable, say
from gwm.common.errors import GwmError, as_gwm_error
from gwm.common.limits import MAX_BOXES_PER_FRAME, MAX_MOT_FILE_BYTES
from gwm.extras.evaluate.track_metrics import Rows, overlaps
from gwm.io import storage
from gwm.labels.label_files.entries import LabelError, shown
from gwm.labels.label_files.reading import read_text

DISTRACTORS = (2, 7, 8, 12)
"""MOT17's classes of riders, people who never move, dummies and reflections."""
COLUMNS = ("frame", "number", "left", "top", "width", "height")
"""The columns with which each line begins."""
LARGEST = 1e12
NO_TRACK = -1
"""The ID that CVAT, X-AnyLabeling and detectors give to a box that belongs to no track."""
FRAME = 0
TRACK = 1
BOX = slice(2, 6)
FLAG = 6
CLASS = 7
"""FRAME, TRACK, BOX, FLAG and CLASS index the columns of the rows that `parse_mot` returns."""


def find_mot_files(root: str) -> dict[str, str]:
    """Returns the URLs of the MOTChallenge files at `root` by sequence name. Raises GwmError if there are none.

    `root` is one file, or a folder with files named SEQUENCE/gt/gt.txt, SEQUENCE/gt.txt or SEQUENCE.txt.
    """
    root = storage.absolute(root)
    urls = storage.list_files(root) if storage.is_folder(root) else filter(storage.exists, [root])
    texts = sorted(
        url for url in urls if url.endswith(".txt") and not posixpath.basename(url).startswith(".")
    )
    if not texts:
        raise GwmError(
            f"{root} has no tracks as MOTChallenge writes them: SEQUENCE.txt or SEQUENCE/gt/gt.txt."
        )
    ending = ".txt"
    if any(url.endswith("/gt/gt.txt") for url in texts):
        ending = "/gt/gt.txt"
    elif any(map(_is_of_anylabeling, texts)):
        ending = "/gt.txt"
    stems = {url.removesuffix(ending): url for url in texts if url.endswith(ending)}
    return {stem[len(root) + 1 :] or posixpath.basename(stem): url for stem, url in stems.items()}


def _is_of_anylabeling(url: str) -> bool:
    """Returns whether a file is a gt.txt from X-AnyLabeling, which writes seqinfo.ini beside it.

    MOTChallenge has seqinfo.ini one folder higher.
    """
    return url.endswith("/gt.txt") and storage.exists(storage.follow(url, "../seqinfo.ini"))


def _is_of_cvat(url: str) -> bool:
    """Returns whether a file is a gt.txt from CVAT or gwm's export for CVAT, which write labels.txt beside it."""
    return url.endswith("/gt.txt") and storage.exists(storage.follow(url, "../labels.txt"))


def read_mot(url: str) -> np.ndarray:
    """Reads a MOTChallenge file with `parse_mot`, and shifts frames and pixels that count from 0 to count from 1."""
    with as_gwm_error(LabelError, printable(f"{url} cannot be read")):
        text = read_text(url, MAX_MOT_FILE_BYTES)
    rows = parse_mot(text, url)
    if not len(rows):
        return rows
    first_frame = rows[:, FRAME].min()
    is_of_anylabeling = _is_of_anylabeling(url)
    # X-AnyLabeling takes the numbers from the images' names, and those that it has extracted itself begin at 0.
    if first_frame == 0 or (is_of_anylabeling and first_frame != 1):
        say(
            f"gwm: {url} is read with frames and pixels that count from 0; in MOTChallenge's files they count from 1."
        )
        rows[:, FRAME] += 1
        rows[:, BOX] += 1
    elif is_of_anylabeling or _is_of_cvat(url):
        say(f"gwm: {url} is read with pixels that count from 0, as CVAT and X-AnyLabeling write them.")
        rows[:, BOX] += 1
    _explain_untracked(rows, url)
    return rows


def _explain_untracked(rows: np.ndarray, url: str) -> None:
    """Tells the user how many boxes belong to no track. Raises GwmError if no box has a track."""
    count = int((rows[:, TRACK] == NO_TRACK).sum())
    if count == len(rows):
        raise GwmError(
            f"{printable(url)} has no tracks, as all its boxes have the ID -1: draw tracks in CVAT, or give each "
            "object a group ID in X-AnyLabeling."
        )
    if count:
        say(
            f"gwm: {count:,} of the boxes in {url} have the ID -1, so they belong to no track, and are ignored."
        )


def paired(truth: Collection[str], found: Collection[str]) -> dict[str, str]:
    """Returns the name of the matching predicted sequence for each true sequence that has one.

    Two sequences match if they have the same path, or the same base name and it is unique on both sides.
    """
    true_base_names = Counter(map(posixpath.basename, truth))
    found_by_base_name = defaultdict[str, list[str]](list)
    for name in found:
        found_by_base_name[posixpath.basename(name)].append(name)
    pairs = {name: name for name in {*truth} & {*found}}
    for name in truth:
        namesakes = found_by_base_name[posixpath.basename(name)]
        if true_base_names[posixpath.basename(name)] == len(namesakes) == 1:
            pairs[name] = namesakes[0]
    return pairs


def parse_mot(text: str, name: str) -> np.ndarray:
    """Parses a MOTChallenge file into an array with the columns of `Rows`, followed by the flag and the class.

    Raises GwmError for a malformed line, for an object that appears twice in a frame, and for too many in one.
    """
    numbers, line_numbers = array("d"), array("q")
    for number, line in enumerate(text.splitlines(), 1):
        if not line.strip():
            continue
        try:
            values = _parse_line(line)
        except LabelError as error:
            raise GwmError(
                printable(f"Line {number} of {name} is not {', '.join(COLUMNS)}, as {error}.")
            ) from error
        frame, track, left, top, width, height, flag, *_ = *values, 1.0
        # In a line of ten columns, the last three are world coordinates, and there is no class.
        kind = values[7] if len(values) == 9 else 1.0
        numbers.extend((frame, track, left, top, left + width, top + height, flag, kind))
        line_numbers.append(number)
    rows = np.frombuffer(numbers).reshape(-1, 8)
    _check_frames(rows, line_numbers, printable(name))
    return rows


def joined_clips(clips: Iterable[np.ndarray]) -> np.ndarray:
    """Joins the parsed tracks of one video's clips. Each clip gets IDs of its own, and a frame counts only once."""
    joined, *others = clips
    for rows in others:
        new = rows[~np.isin(rows[:, FRAME], joined[:, FRAME])]
        new[:, TRACK] += joined[:, TRACK].max(initial=0)
        joined = np.concatenate([joined, new])
    return joined


def _check_frames(rows: np.ndarray, line_numbers: Sequence[int], name: str) -> None:
    """Raises GwmError if a frame has an object twice, or more boxes than can be matched."""
    order = np.lexsort((rows[:, TRACK], rows[:, FRAME]))
    frames, tracks = rows[order, FRAME], rows[order, TRACK]
    repeats = order[1:][(np.diff(frames) == 0) & (np.diff(tracks) == 0) & (tracks[1:] != NO_TRACK)]
    if len(repeats):
        first = repeats.min()
        raise GwmError(
            f"{name} has object {rows[first, TRACK]:g} twice in frame {rows[first, FRAME]:g}, again in line "
            f"{line_numbers[first]}."
        )
    frames, counts = np.unique(frames, return_counts=True)
    if counts.max(initial=0) > MAX_BOXES_PER_FRAME:
        raise GwmError(
            f"{name} has {counts.max():,} boxes in frame {frames[counts.argmax()]:g}, and gwm scores up to "
            f"{MAX_BOXES_PER_FRAME:,} in one frame."
        )


def _parse_line(line: str) -> list[float]:
    """Returns the numbers of a line. Raises LabelError with a clause that says what is wrong with it."""
    values = []
    for word in line.replace(",", " ").replace(";", " ").split():
        try:
            values.append(float(word))
        except ValueError as error:
            raise LabelError(f"it has {shown(word)} instead of a number") from error
    if len(values) < len(COLUMNS):
        raise LabelError(f"it has only {len(values)} of these {len(COLUMNS)} numbers")
    for column, value in zip(COLUMNS, values, strict=False):
        is_negative_side = column in ("width", "height") and value < 0
        if is_negative_side or not abs(value) < LARGEST:
            raise LabelError(f"its {column} is {value:g}")
    return values


def counted(truth: np.ndarray, found: np.ndarray) -> tuple[Rows, Rows]:
    """Returns the true and the predicted boxes that are scored.

    It drops true boxes whose flag is 0, boxes without a track, and predicted boxes that match a distractor. A true box
    without a track is a distractor too: finding it is neither right nor wrong.
    """
    found = found[found[:, TRACK] != NO_TRACK]
    is_untracked = truth[:, TRACK] == NO_TRACK
    is_ignored = is_untracked | (truth[:, FLAG] == 0)
    is_distractor = is_untracked | (is_ignored & np.isin(truth[:, CLASS], DISTRACTORS))
    is_kept = np.ones(len(found), bool)
    if is_distractor.any():
        for rows, columns, iou in overlaps(truth[:, :6], found[:, :6]):
            i, j = linear_sum_assignment(iou * (iou >= 0.5), maximize=True)
            is_kept[columns[j]] = ~is_distractor[rows[i]] | (iou[i, j] < 0.5)
    return truth[~is_ignored, :6], found[is_kept, :6]
