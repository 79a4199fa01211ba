"""Detections become tracks: sure links make tracklets, and these are joined across gaps, the shortest first.

A video is linked in overlapping windows. Of the frames before a window, only the ends of their tracks are kept.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import count, pairwise

import numpy as np
from scipy.optimize import linear_sum_assignment
from scipy.sparse import csr_matrix
from scipy.sparse.csgraph import min_weight_full_bipartite_matching

from gwm_model.extras.tracks.joins import END, MAX_COST, end_of, join_costs
from gwm_model.postprocessing.boxes import area, centre, gaps, intersections, ious, padded, size

WINDOW_S, WINDOW_FRAMES = 40.0, (256, 4096)
"""A window's length, and its bounds. Its last quarter only looks ahead."""
WINDOW_DETECTIONS = 40_000
"""In a crowd a window ends sooner."""
MOTION_S, LOOK_S = 0.7, 4.0
"""So much of a track's end gives its velocity and size, and its look."""
WALKING_SPEED = 1.0
"""In sizes a second."""
MIN_IOU, MIN_LEAD, MAX_GROWTH = 0.3, 0.35, 0.3
"""A sure link: its overlap, its lead over any other, and the logarithm of the change in size."""
PART_S, PART_SHARE = 1.0, 0.35
"""What never leaves another object is a part of it, if it is so brief, or has at most this share of its area."""
MAX_SHIFT, MIN_SUPPORT = 0.35, 0.35
"""Two that always touch are one, unless they shift by so many sizes, or the separator is so sure on average."""
KEEP, CLEAR_SHARE = 1.0, 0.85
"""The bonus of a link that is reconsidered; and the share of a track's best scores from which it is in clear view."""
CLEAR_SHARE_OF_HEAD = 0.6
"""The instance head's confidences vary more than the separator's scores do."""
MIN_SWING, MAX_SUM, MAX_GAP = 30.0, 1.3, 0.75
"""Pieces on both sides of a trunk: the change in the ratio of their areas; their sum, in the largest area of either;
and the gap between them, in sizes."""
CRUMB_SHARE = 0.08
NEVER = 1e9

Frame = tuple[float, np.ndarray]
"""A frame's time in seconds, and its detections."""
Track = list[int]
"""Rows of a window's detections, in the order of time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The options `tracks.*`, and the usual time between two frames."""

    step_s: float
    max_hidden_s: float
    min_length_s: float
    num_objects: int | None = None
    are_whole: bool = False
    """Whether each detection is a whole object, as those of the instance head are, so that none is part of another."""


def link(frames: Iterable[Frame], limits: Limits) -> Iterator[list[int]]:
    """For each frame, the number of each detection: from 1 as they appear, 0 for flicker, and the same for parts."""
    length = int(np.clip(WINDOW_S / limits.step_s, *WINDOW_FRAMES))
    waiting, past, fresh = list[Frame](), dict[int, tuple[np.ndarray, np.ndarray]](), count(1)
    last_s, num_detections = -math.inf, 0
    for time_s, found in frames:
        last_s = max(time_s, last_s + limits.step_s / 100)
        waiting.append((last_s, found))
        num_detections += len(found)
        if len(waiting) >= length or (num_detections > WINDOW_DETECTIONS and len(waiting) >= 32):
            stop = 3 * len(waiting) // 4
            yield from _Window(past, waiting, limits).settle(stop, fresh)
            del waiting[:stop]
            num_detections = sum(len(found) for _, found in waiting)
    if waiting:
        yield from _Window(past, waiting, limits).settle(len(waiting), fresh)


class _Window:
    """The detections of some frames in one table, after those with which earlier tracks end."""

    def __init__(
        self, past: dict[int, tuple[np.ndarray, np.ndarray]], frames: Sequence[Frame], limits: Limits
    ) -> None:
        self.past, self.frames, self.limits = past, frames, limits
        parts = [*past.values(), *((np.full(len(found), time_s), found) for time_s, found in frames)]
        self.times_s, self.found = map(np.concatenate, zip(*parts, strict=True))
        self.tempo = 1.0
        """How much faster than walkers the objects move. The times above shrink by it, but not the user's."""
        self.ends: dict[tuple[int, ...], np.ndarray] = {}
        self.twins: dict[int, int] = {}
        """Where tracks were united: the detection that stands for both."""
        self.boxes = self.found["box"].astype(float)
        stops = np.cumsum([len(found) for _, found in parts]).tolist()
        rows = [[*range(start, stop)] for start, stop in zip([0, *stops], stops, strict=False)]
        self.earlier, self.rows = rows[: len(past)], rows[len(past) :]
        self.known = {track[0]: number for track, number in zip(self.earlier, past, strict=True)}
        """The numbers of earlier tracks, by their first rows."""

    def settle(self, stop: int, fresh: Iterator[int]) -> list[list[int]]:
        """The numbers in the first frames; `past` then has the ends of the tracks that may go on."""
        tracks, hosts = self._tracks()
        numbers, end_s = np.zeros(len(self.found), int), self.frames[stop - 1][0]
        self.past.clear()
        for track in sorted(tracks):
            if settled := [row for row in track if self.times_s[row] <= end_s]:
                numbers[settled] = number = self.known.get(track[0]) or next(fresh)
                hidden_s = end_s - self.times_s[settled[-1]] - self.limits.step_s
                if self.limits.num_objects or hidden_s <= self.limits.max_hidden_s:
                    end = settled[-self._count(LOOK_S) :]
                    self.past[number] = self.times_s[end], self.found[end]
        numbers[[*hosts]] = numbers[[*hosts.values()]]
        return [numbers[rows].tolist() for rows in self.rows[:stop]]

    def _count(self, seconds: float) -> int:
        return max(3, round(seconds / self.tempo / self.limits.step_s))

    def _tracks(self) -> tuple[list[Track], dict[int, int]]:
        """The tracks; and for detections that are only parts, the detection of their object."""
        limits, tracks = self.limits, self._tracklets()
        tracks = tracks if limits.are_whole else self._without_crumbs(tracks)
        self.tempo = max(1.0, self._speed(tracks) / WALKING_SPEED)
        for hidden_s, share in ((0.0, 0.4), (0.3, 0.5), (1.0, 0.6)):
            tracks = self._joined(tracks, min(hidden_s / self.tempo, limits.max_hidden_s), share * MAX_COST)
        # Scraps come last, or they would lead tracks astray.
        scraps = [track for track in tracks if len(track) < self._count(0.2)]
        tracks = [track for track in tracks if len(track) >= self._count(0.2)]
        for share in (0.7, 1.0):
            tracks = self._joined(tracks, limits.max_hidden_s, share * MAX_COST)
        tracks = self._joined(tracks + scraps, limits.max_hidden_s, MAX_COST)
        tracks = self._tidied(self._joined(self._reconsidered(self._tidied(tracks)), 0.0, MAX_COST))
        fewest = min(len(self.frames), limits.min_length_s / limits.step_s - 1e-3)
        tracks = [track for track in tracks if track[0] in self.known or len(track) >= fewest]
        tracks = tracks if limits.are_whole else self._without_specks(tracks)
        if limits.num_objects:
            tracks = self._at_most(tracks, limits.num_objects)
        return tracks, {} if limits.are_whole else self._hosts(tracks)

    def _tidied(self, tracks: list[Track]) -> list[Track]:
        return tracks if self.limits.are_whole else self._without_parts(self._united(tracks))

    def _tracklets(self) -> list[Track]:
        tracks, span = [*self.earlier], 4
        live, centres, wide = [*tracks], centre(self.boxes), padded(self.boxes, 0.15)
        sizes, longest_s = np.log(size(self.boxes)), 1.5 * self.limits.step_s
        for (time_s, _), rows in zip(self.frames, self.rows, strict=True):
            live = [track for track in live if time_s - self.times_s[track[-1]] <= longest_s]
            continued = {}
            if live and rows:
                last, before = np.array([(track[-1], track[-min(len(track), span)]) for track in live]).T
                ahead = (time_s - self.times_s[last]) / (time_s - self.times_s[before])
                fits = ious(
                    wide[last] + np.tile((centres[last] - centres[before]) * ahead[:, None], 2), wide[rows]
                )
                for i, j in enumerate(fits.argmax(1)):
                    rival = fits[i, j] - MIN_LEAD
                    is_clear = (
                        fits[i, j] > MIN_IOU and (fits[i] > rival).sum() == (fits[:, j] > rival).sum() == 1
                    )
                    if is_clear and abs(sizes[last[i]] - sizes[rows[j]]) < MAX_GROWTH:
                        continued[rows[j]] = live[i]
            live = [continued.get(row, []) for row in rows]
            tracks += [track for track in live if not track]
            for track, row in zip(live, rows, strict=True):
                track.append(row)
        return tracks

    def _speed(self, tracks: Sequence[Track]) -> float:
        """The mean speed in sizes a second, over ways that are long enough for trembling not to count."""
        ways = [
            way for track in tracks for way in pairwise([*track[:: self._count(MOTION_S / 2)], track[-1]])
        ]
        starts, ends = np.array(ways, int).reshape(-1, 2).T
        lengths = np.linalg.norm(centre(self.boxes[ends] - self.boxes[starts]), axis=1) / size(
            self.boxes[ends]
        )
        return float(lengths.sum() / ((self.times_s[ends] - self.times_s[starts]).sum() + self.limits.step_s))

    def _end(self, rows: Track) -> np.ndarray:
        """The END at the first of a track's rows, which may run backwards."""
        far = rows[: self._count(LOOK_S)]
        if (key := tuple(far)) not in self.ends:
            self.ends[key] = end_of(self.times_s[far], self.found[far], self._count(MOTION_S), self.tempo)
        return self.ends[key]

    def _costs(
        self, tracks: Sequence[Track], hidden_s: float, max_cost: float
    ) -> dict[tuple[int, int], float]:
        """How unlikely it is that one track goes on as another, for the pairs below `max_cost`."""
        ends, starts = (np.array([self._end(each[::way]) for each in tracks], END) for way in (-1, 1))
        is_new = np.array([each[0] not in self.known for each in tracks], bool)
        longest_s, found = hidden_s + 1.5 * self.limits.step_s, {}
        for rows in np.array_split(np.argsort(ends["time_s"], kind="stable"), 1 + len(tracks) // 32):
            gaps_s = starts["time_s"] - ends["time_s"][rows, None]
            may_follow = (gaps_s > 0) & (gaps_s < longest_s) & is_new
            columns = np.flatnonzero(may_follow.any(0))
            costs = join_costs(ends[rows], starts[columns], self.limits.step_s, self.tempo)
            for i, j in np.argwhere(may_follow[:, columns] & (costs < max_cost)):
                found[int(rows[i]), int(columns[j])] = float(costs[i, j])
        return found

    def _gains(
        self, tracks: Sequence[Track], hidden_s: float, max_cost: float
    ) -> dict[tuple[int, int], float]:
        return {pair: max_cost - cost for pair, cost in self._costs(tracks, hidden_s, max_cost).items()}

    def _joined(self, tracks: list[Track], hidden_s: float, max_cost: float) -> list[Track]:
        return _chained(tracks, _matched(self._gains(tracks, hidden_s, max_cost)))

    def _reconsidered(self, tracks: list[Track]) -> list[Track]:
        """Links anew the stretches in which objects are in clear view: between these, they may have been swapped."""
        stretches, between, before, after, others = list[Track](), {}, {}, {}, []
        share = CLEAR_SHARE_OF_HEAD if self.limits.are_whole else CLEAR_SHARE
        for track in tracks:
            scores = self.found["score"][track]
            is_clear = scores >= share * np.quantile(scores, 0.75)
            is_clear[1:] &= np.diff(self.times_s[track]) < 1.5 * self.limits.step_s
            is_settled = self.times_s[track] < self.frames[0][0]
            spans = np.flatnonzero(np.diff(is_clear | is_settled, prepend=False, append=False)).reshape(-1, 2)
            spans = spans[(spans[:, 1] - spans[:, 0] >= self._count(MOTION_S / 2)) | is_settled[spans[:, 0]]]
            if not len(spans):
                others.append(track)
                continue
            before[len(stretches)] = track[: spans[0, 0]]
            for number, (one, other) in enumerate(pairwise(spans), len(stretches)):
                between[number] = track[one[1] : other[0]]
            stretches += [track[start:stop] for start, stop in spans]
            after[len(stretches) - 1] = track[spans[-1, 1] :]
        gains = self._gains(stretches, self.limits.max_hidden_s, MAX_COST)
        for number in between:
            gains[number, number + 1] = max(gains.get((number, number + 1), 0.0), KEEP) + KEEP
        following = _matched(gains)
        for number, rows in (between | after).items():
            if following.get(number) == (number + 1 if number in between else None):
                stretches[number] += rows
            else:
                others.append(rows)
        for number, rows in before.items():
            if number in following.values():
                others.append(rows)
            else:
                stretches[number][:0] = rows
        return [*_chained(stretches, following), *filter(None, others)]

    def _united(self, tracks: list[Track]) -> list[Track]:
        """Makes one of simultaneous tracks that follow the same object."""
        kept, extents = list[Track](), np.zeros((len(tracks), 2, 3))
        for track in sorted(tracks, key=lambda each: (each[0] not in self.known, -len(each))):
            corners = np.c_[padded(self.boxes[track], 0.4).reshape(-1, 2), self.times_s[track].repeat(2)]
            extents[len(kept)] = low, high = corners.min(0), corners.max(0)
            meets = (extents[: len(kept), 0] <= high) & (extents[: len(kept), 1] >= low)
            others = [kept[each] for each in np.flatnonzero(meets.all(1))]
            fits = (
                []
                if track[0] in self.known
                else [self._sameness(np.array(track), np.array(each)) for each in others]
            )
            if max(fits, default=0.0) > MIN_IOU:
                best = others[np.argmax(fits)]
                rows = {self.times_s[row]: row for row in track + best}
                self.twins |= {row: rows[self.times_s[row]] for row in track}
                best[:] = sorted(rows.values())
            else:
                kept.append(track)
        return kept

    def _sameness(self, track: np.ndarray, longer: np.ndarray) -> float:
        """High for tracks that take turns in one place, and for doubtful halves of one component that never part."""
        times_s, theirs_s = self.times_s[track], self.times_s[longer]
        during = track[(times_s >= theirs_s[0]) & (times_s <= theirs_s[-1])]
        _, i, j = np.intersect1d(times_s, theirs_s, assume_unique=True, return_indices=True)
        if len(i) and (self._hands_over(track, longer, i, j) or self._hands_over(longer, track, j, i)):
            return 0.5
        if len(i) > min(self._count(0.3), len(track) / 3):
            ours, theirs, components = track[i], longer[j], self.found["component"]
            if _are_pieces(self.found[ours], self.found[theirs]):
                return 0.5
            if (components[ours] == components[theirs]).mean() < 0.95 or len(during) < 0.75 * len(track):
                return 0.0
            shifts = centre(self.boxes[ours] - self.boxes[theirs]).std(0) / size(self.boxes[theirs]).mean()
            span = 1 + np.ptp(self.times_s[during]) / self.limits.step_s
            support = np.minimum(self.found["score"][ours], self.found["score"][theirs]).sum() / span
            # A part may sprout from its object, as a wing does.
            has_sprouted = j[0] >= self._count(PART_S) and not self.found["at_border"][track[0]]
            is_part = max(shifts.max() / MAX_SHIFT, support / MIN_SUPPORT) < (1.6 if has_sprouted else 1.0)
            return float(1 - shifts.max()) if is_part else 0.0
        some = during[:: 1 + len(during) // 32]
        boxes = np.array([np.interp(self.times_s[some], theirs_s, side) for side in self.boxes[longer].T])
        return float(ious(padded(boxes.T, 0.15), padded(self.boxes[some], 0.15)).trace() / max(1, len(some)))

    def _hands_over(self, earlier: np.ndarray, later: np.ndarray, i: np.ndarray, j: np.ndarray) -> bool:
        """Whether one object comes out from behind a post while its rest goes in; `i` and `j` are the common frames."""
        back, front = self.found[earlier[i]], self.found[later[j]]
        is_in_turn = (
            max(j[0], len(earlier) - 1 - i[-1]) <= len(i)
            and earlier[0] < later[0]
            and earlier[-1] < later[-1]
        )
        trades = 2 * back["area"][-1] < back["area"][0] and 2 * front["area"][0] < front["area"][-1]
        return bool(
            is_in_turn
            and (trades or len(i) <= self._count(PART_S))
            and not (back["at_border"][-1] or front["at_border"][0])
            and intersections(*(padded(each["box"][[0, -1]], 0.4) for each in (back, front))).diagonal().all()
            and self._end(earlier[::-1].tolist())["look"] @ self._end(later.tolist())["look"] > 0.9
        )

    def _nearness(self, rows: Track) -> np.ndarray:
        """Of each detection of a frame to each other: above 0 where they touch, or almost."""
        boxes, components = self.boxes[rows], self.found["component"][rows]
        near = intersections(boxes, padded(boxes, 0.2)) / area(boxes)[:, None] + (
            components[:, None] == components
        )
        np.fill_diagonal(near, 0)
        return np.asarray(near)

    def _without_crumbs(self, tracks: list[Track]) -> list[Track]:
        """Without what shows of a far larger object through leaves or a fence."""
        is_crumb, areas = np.zeros(len(self.found), bool), self.found["area"]
        for rows in (each for each in self.rows if len(each) > 1):
            if (is_tiny := areas[rows][:, None] < CRUMB_SHARE * areas[rows]).any():
                is_crumb[rows] = (is_tiny & (self._nearness(rows) > 0.5)).any(1)
        return [track for track in tracks if track[0] in self.known or not is_crumb[track].all()]

    def _without_parts(self, tracks: list[Track]) -> list[Track]:
        lengths, areas = np.zeros(len(self.found)), self.found["area"]
        for track in tracks:
            lengths[track] = len(track)
        is_part = np.zeros(len(self.found), bool)
        for rows in (each for each in self.rows if len(each) > 1):
            own = lengths[rows][:, None]
            is_brief = (own < self._count(PART_S)) & (2 * own < lengths[rows])
            is_small = (areas[rows][:, None] < PART_SHARE * areas[rows]) & (own <= lengths[rows])
            is_part[rows] = ((self._nearness(rows) > 0.1) & (is_brief | is_small)).any(1)
        return [track for track in tracks if track[0] in self.known or is_part[track].mean() < 0.75]

    def _without_specks(self, tracks: list[Track]) -> list[Track]:
        """Without what is both brief, and much smaller than the other objects."""
        areas = self.found["area"]
        least = PART_SHARE * areas.sum() / max(1, len(areas))
        fewest = min(len(self.frames), self._count(PART_S))
        return [
            each
            for each in tracks
            if each[0] in self.known or len(each) >= fewest or areas[each].mean() > least
        ]

    def _at_most(self, tracks: list[Track], num_objects: int) -> list[Track]:
        """So many chains of tracks, however long their gaps, that leave out the least.

        It is one assignment: extra rows begin chains, extra columns end them, and a track that follows itself is out.
        """
        if (total := len(tracks)) <= num_objects:
            return tracks
        costs = np.zeros((total + num_objects,) * 2)
        costs[:total, :total] = NEVER
        for pair, cost in self._costs(tracks, math.inf, math.inf).items():
            costs[pair] = math.log1p(cost)
        weights = self.found["area"] / self.found["area"].mean() * self.limits.step_s * 20
        costs[range(total), range(total)] = [
            NEVER if each[0] in self.known else weights[each].sum() for each in tracks
        ]
        return _chained(
            tracks, {i: j for i, j in enumerate(linear_sum_assignment(costs)[1][:total]) if j < total}
        )

    def _hosts(self, tracks: Sequence[Track]) -> dict[int, int]:
        is_tracked, hosts = np.zeros(len(self.found), bool), dict[int, int]()
        is_tracked[[row for track in tracks for row in track]] = True
        for rows in (each for each in self.rows if not is_tracked[each].all()):
            near = self._nearness(rows) * is_tracked[rows] * ~is_tracked[rows][:, None]
            hosts |= {row: rows[each.argmax()] for row, each in zip(rows, near, strict=True) if each.any()}
        return hosts | {
            row: twin for row, twin in self.twins.items() if is_tracked[twin] and not is_tracked[row]
        }


def _are_pieces(some: np.ndarray, others: np.ndarray) -> bool:
    """Whether the simultaneous detections of two tracks show one object on both sides of something wide.

    A companion who comes out from behind it also grows from a sliver, but then the two are twice as large as one.
    """
    areas = np.array([some["area"], others["area"]])
    ratios = (areas[0] / areas[1])[~(some["at_border"] | others["at_border"])]
    if ratios.max(initial=0) < MIN_SWING * ratios.min(initial=np.inf):
        return False
    ours, theirs = (each["area"].astype(float) @ each["look"] for each in (some, others))
    return bool(
        areas.sum(0).max() < MAX_SUM * areas.max()
        and gaps(some["box"], others["box"]).max() < MAX_GAP
        and ours @ theirs > 0.9 * np.linalg.norm(ours) * np.linalg.norm(theirs)
    )


def _matched(gains: dict[tuple[int, int], float]) -> dict[int, int]:
    """The pairs with the largest sum of gains. Each row has a spare column, in which it stays alone."""
    total = 1 + max(map(max, gains), default=0)
    edges = gains | {(row, total + row): 0.0 for row in range(total)}
    weights = np.rint(1000 * (1 + np.array([*edges.values()])))  # fractions can keep the solver in a loop
    graph = csr_matrix((weights, tuple(np.array([*edges], np.int32).T)))
    pairs = zip(*min_weight_full_bipartite_matching(graph, maximize=True), strict=True)
    return {int(i): int(j) for i, j in pairs if j < total}


def _chained(tracks: Sequence[Track], following: dict[int, int]) -> list[Track]:
    chains = []
    for first in sorted({*range(len(tracks))} - {*following.values()}):
        chains.append([*tracks[last := first]])
        while last in following:
            chains[-1] += tracks[last := following[last]]
    return chains
