"""The released `ObjectTracker`, which decides frame by frame. gwm itself uses `gwm_model.extras.tracks`.

In an image an object is a connected component. In a video, the objects of the last frame are moved along the optical
flow and matched with the foreground. A component that several objects reach is divided between them. An object without
a match is hidden. Foreground without a match is a hidden object that looks alike, or a new one. Matching by flow-warped
overlap and by appearance is that of UnOVOST (Luiten et al., WACV 2020); here it runs frame by frame, on one mask
instead of proposals.
"""

from collections.abc import Mapping
from dataclasses import dataclass, fields

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float, Float64, UInt8

from gwm_model.flow.estimator import FlowEstimator
from gwm_model.images import resize_map
from gwm_model.postprocessing.components import MIN_AREA, Labels, around, nearest_label, split_components
from gwm_model.released.labels import Colours, carry_labels, colour_cells, colour_histogram, divide_component

SPLIT_SHARE = 0.25
"""An object reaches a component if the flow carries at least this fraction of its pixels there."""
MIN_OVERLAP = 0.3
"""Overlap, as a fraction of the smaller of the two, from which a piece of foreground may continue an object."""
ALIKE = 0.6
"""Similarity, from -1 to 1, from which a piece of foreground may be an object that was hidden."""
REACH = 1.5
"""How far from its expected place a hidden object may reappear, in its own diameters; the distance grows with time."""
GAP = 0.5
"""Largest distance between the parts of an object, in its own diameters."""
LIMB = 0.2
"""A new piece with at most this fraction of a nearby object's area is a part of it, whatever it looks like."""
LIMB_GAP = 0.2
"""The widest gap between such a piece and its object, in square roots of the object's area."""
FLOW_MARGIN_PX = 32
MAX_HIDDEN_FRAMES = 48
"""An object that is hidden for longer is forgotten, and gets a new number if it reappears."""
MIN_FRAMES = 8
"""Foreground that is seen in fewer frames is no object, but a flicker of the mask or a part of another object."""
MEMORY = 0.9
"""Weight of the past in an object's appearance."""


@dataclass(slots=True)
class _State:
    """The appearance, place and motion of an object, or of a piece of foreground."""

    look: Float64[np.ndarray, " D"]
    colours: Float64[np.ndarray, " N"]
    """Fraction of its pixels in each cell of colour space."""
    centre: Float64[np.ndarray, " 2"]
    """x and y in px."""
    velocity: Float64[np.ndarray, " 2"]
    area: float


@dataclass(slots=True)
class _Track(_State):
    """An object, as it was in the frames so far."""

    number: int
    parent: int
    """The object of which it was a part when it was first seen; 0 for none."""
    num_seen: int = 0
    num_hidden: int = 0
    """Frames since it was seen last."""
    is_at_border: bool = False
    """Whether it touched the image's border then: it has left, and whoever comes in there is another."""

    @property
    def expected(self) -> Float64[np.ndarray, " 2"]:
        """Where the object's centre is now, if its velocity has not changed."""
        return np.asarray(self.centre + self.velocity * self.num_hidden, np.float64)

    @property
    def reach(self) -> float:
        """How far from there the object may reappear, in px."""
        return float(REACH * np.sqrt(self.area) * (1 + self.num_hidden / MIN_FRAMES))


@dataclass(slots=True)
class _Piece(_State):
    """A part of the foreground that belongs to one object."""

    mask: Bool[np.ndarray, "h w"]
    carried: dict[int, int]
    """Pixels of each object that the flow carried here."""
    claim: int
    """The object that the piece was cut for; 0 for a whole component."""


class ObjectTracker:
    """Follows the objects of one video, frame by frame; keeps the last frame, and a few kB for each object."""

    def __init__(self, estimator: FlowEstimator) -> None:
        self._estimator = estimator
        self._tracks: dict[int, _Track] = {}
        """Objects that are seen or may reappear, by their labels."""
        self._parents, self._numbers = [0], [0]
        """Of every label so far; its number is 0 until it has been seen in enough frames."""
        self._frame: UInt8[np.ndarray, "3 h w"] | None = None
        self._labels: Labels | None = None
        self._num_frames = 0

    def step(
        self,
        frame: UInt8[np.ndarray, "3 h w"],
        mask: Bool[np.ndarray, "h w"],
        features: Float[np.ndarray, "C i j"] | None = None,
    ) -> Labels:
        """Labels of the next frame's foreground, to be renumbered by `numbers` some frames later.

        Args:
            frame: RGB.
            mask: the frame's foreground.
            features: appearance features on any grid over the same image; without them, colours alone tell.
        """
        flow, carried = self._carried(frame, mask)
        colours = colour_cells(frame)
        labels, claims = self._cut(split_components(mask), carried, colours)
        pieces = _pieces(labels, claims, carried, colours, features, flow)
        owners = self._continue(pieces, carried)
        owners |= self._recover(pieces, owners)
        for track in self._tracks.values():
            track.num_hidden += 1
        begun, joined = dict[int, _Track](), dict[int, _Track]()
        for row in sorted(set(range(len(pieces))) - set(owners)):
            piece, known = pieces[row], owners | begun
            # What comes in together is one object only if the parts are as a limb to its body.
            wholes = {n: pieces[n] for n in known if n in owners or piece.area <= LIMB * pieces[n].area}
            if (whole := _whole_of(piece, wholes) if wholes else None) is None:
                begun[row] = self._begin(piece)
            else:
                joined[row] = known[whole]
        parents = {track.parent for track in begun.values()}
        result = np.zeros(mask.shape, np.int32)
        for row, track in (owners | begun).items():
            _update(track, pieces[row], memory=0.0 if track.number in parents else MEMORY)
        for row, track in (owners | begun | joined).items():
            result[pieces[row].mask] = track.number
        self._end_frame(frame, result)
        return result

    def numbers(self) -> dict[int, int]:
        """The number of each label, from 1 in the order in which they prove to be objects, and 0 for no object.

        A part of an object that was seen in too few frames gets the object's number.
        """
        numbers = dict(enumerate(self._numbers))
        for label, track in self._tracks.items():
            if track.num_seen == self._num_frames and not numbers[label]:  # through all of a very short video
                numbers[label] = 1 + max(numbers.values())
        for label, parent in enumerate(self._parents):
            numbers[label] = numbers[label] or numbers[parent]  # the parent is older, and so has its number
        return numbers

    @property
    def _num_tracks(self) -> int:
        return len(self._parents) - 1

    def _carried(
        self, frame: UInt8[np.ndarray, "3 h w"], mask: Bool[np.ndarray, "h w"]
    ) -> tuple[Float[np.ndarray, "2 h w"], Labels]:
        """The flow to the last frame, and its labels in this one; both only around the foreground of the two."""
        flow, carried = np.zeros((2, *mask.shape), np.float32), np.zeros(mask.shape, np.int32)
        if self._frame is not None and self._labels is not None and mask.any():
            rows, columns = around(mask | (self._labels > 0), FLOW_MARGIN_PX)
            pair = torch.from_numpy(np.stack([self._frame[:, rows, columns], frame[:, rows, columns]]))
            flow[:, rows, columns] = self._estimator(pair, gaps=(-1,), start=1)[-1][0].numpy()
            carried[rows, columns] = carry_labels(self._labels[rows, columns], flow[:, rows, columns])
        return flow, carried

    def _end_frame(self, frame: UInt8[np.ndarray, "3 h w"], labels: Labels) -> None:
        for label, track in [*self._tracks.items()]:
            if track.num_seen >= MIN_FRAMES and not self._numbers[label]:
                self._numbers[label] = 1 + max(self._numbers)
            if track.num_hidden > (MIN_FRAMES if track.is_at_border else MAX_HIDDEN_FRAMES):
                del self._tracks[label]
        self._frame, self._labels = frame, labels
        self._num_frames += 1

    def _cut(self, components: Labels, carried: Labels, colours: Colours) -> tuple[Labels, dict[int, int]]:
        """Labels of pieces, and the object for which each piece was cut.

        A component is divided if several objects reach it, or one object while another is hidden near the component.
        """
        carried_area = np.bincount(carried.ravel(), minlength=self._num_tracks + 1)
        labels, claims = components.copy(), dict[int, int]()
        count = int(components.max(initial=0))
        for component in range(1, count + 1):
            inside = components == component
            seeds = self._with_parents(np.where(inside, carried, 0))
            area = np.bincount(seeds.ravel(), minlength=len(carried_area))
            area[0] = 0
            heirs = np.flatnonzero((area >= SPLIT_SHARE * carried_area) & (area >= MIN_AREA * inside.size))
            if not len(heirs):
                continue
            candidates = [*heirs.tolist(), *self._hidden_near(inside)]
            if len(candidates) < 2:
                continue
            nearest = nearest_label(np.where(np.isin(seeds, heirs), seeds, 0))
            owner = divide_component(
                inside, nearest, colours, {n: self._tracks[n].colours for n in candidates}
            )
            first, *others = np.unique(owner[inside]).tolist()
            claims[component] = first
            for number in others:
                count += 1
                labels[owner == number] = count
                claims[count] = number
        return labels, claims

    def _hidden_near(self, inside: Bool[np.ndarray, "h w"]) -> list[int]:
        """Hidden objects that may reappear at a component."""
        rows, columns = np.nonzero(inside)
        indices = np.stack([columns, rows], 1)
        return [
            track.number
            for track in self._tracks.values()
            if track.num_hidden > 0
            and track.num_seen >= MIN_FRAMES
            and float(np.linalg.norm(indices - track.expected, axis=1).min()) < track.reach
        ]

    def _with_parents(self, labels: Labels) -> Labels:
        """The labels, with each part joined to its parent again if it was apart for a short time and looks like it."""
        present = np.unique(labels)
        number_of = np.arange(self._num_tracks + 1, dtype=np.int32)
        for number in present[present > 0]:
            track = self._tracks[number]
            is_short = track.num_seen < MIN_FRAMES and track.parent > 0 and track.parent in present
            if is_short and track.look @ self._tracks[track.parent].look >= ALIKE:
                number_of[number] = number_of[track.parent]
        return np.asarray(number_of[labels], np.int32)

    def _continue(self, pieces: list[_Piece], carried: Labels) -> dict[int, _Track]:
        """The object that each piece continues, by the best one-to-one matching of overlap and appearance."""
        area = np.bincount(carried.ravel(), minlength=self._num_tracks + 1)
        scores = np.zeros((len(pieces), len(self._tracks)))
        column = {number: place for place, number in enumerate(self._tracks)}
        for row, piece in enumerate(pieces):
            for number, overlap in piece.carried.items():
                track = self._tracks[number]
                if overlap >= MIN_OVERLAP * min(piece.area, area[number]):
                    union = piece.area + area[number] - overlap
                    scores[row, column[number]] = overlap / union + 0.5 * max(0.0, piece.look @ track.look)
            if piece.claim:
                scores[row, column[piece.claim]] += 1.0
        return self._assigned(scores)

    def _recover(self, pieces: list[_Piece], owners: dict[int, _Track]) -> dict[int, _Track]:
        """The hidden object that each other piece may be: it looks alike, and was expected not far from there."""
        taken = {track.number for track in owners.values()}
        scores = np.zeros((len(pieces), len(self._tracks)))
        for row in set(range(len(pieces))) - set(owners):
            piece = pieces[row]
            origin = self._origin(piece)
            threshold = ALIKE if origin is None else max(ALIKE, float(piece.look @ origin.look))
            for column, track in enumerate(self._tracks.values()):
                if track.number in taken:
                    continue
                alike = float(piece.look @ track.look)
                distance = float(np.linalg.norm(piece.centre - track.expected)) / track.reach
                if alike >= threshold and distance < 1:
                    scores[row, column] = alike + 1 - distance
        return self._assigned(scores)

    def _assigned(self, scores: Float64[np.ndarray, "N M"]) -> dict[int, _Track]:
        """The one-to-one assignment of the highest sum, without pairs of score 0."""
        from scipy.optimize import linear_sum_assignment  # takes a second to import

        tracks = [*self._tracks.values()]
        rows, columns = linear_sum_assignment(scores, maximize=True)
        pairs = zip(rows.tolist(), columns.tolist(), strict=True)
        return {row: tracks[column] for row, column in pairs if scores[row, column] > 0}

    def _origin(self, piece: _Piece) -> _Track | None:
        """The object from which most of the piece's pixels come; None if they come from the background."""
        number = max(piece.carried, key=piece.carried.__getitem__, default=0)
        most = number > 0 and piece.carried[number] >= 0.5 * piece.area
        return self._tracks[number] if most else None

    def _begin(self, piece: _Piece) -> _Track:
        origin = self._origin(piece)
        self._parents.append(0 if origin is None else origin.number)
        self._numbers.append(0)
        state = {field.name: getattr(piece, field.name) for field in fields(_State)}
        track = _Track(**state, number=self._num_tracks, parent=self._parents[-1])
        self._tracks[track.number] = track
        return track


def _whole_of(piece: _Piece, others: Mapping[int, _Piece]) -> int | None:
    """The other piece of which one is a part: it looks alike and is near, or it is far larger and all but touches."""
    distance = cv2.distanceTransform((~piece.mask).astype(np.uint8), cv2.DIST_L2, cv2.DIST_MASK_5)
    alike = {}
    for row, other in others.items():
        gap, likeness = distance[other.mask].min() / np.sqrt(other.area), float(piece.look @ other.look)
        if (gap <= GAP and likeness >= ALIKE) or (gap <= LIMB_GAP and piece.area <= LIMB * other.area):
            alike[row] = likeness
    return max(alike, key=alike.__getitem__, default=None)


def _pieces(
    labels: Labels,
    claims: dict[int, int],
    carried: Labels,
    colours: Colours,
    features: Float[np.ndarray, "C i j"] | None,
    flow: Float[np.ndarray, "2 h w"],
) -> list[_Piece]:
    """The pieces of a frame, in the order of their labels."""
    centred = (
        None if features is None else (features - features.mean((1, 2), keepdims=True)).astype(np.float64)
    )
    pieces = []
    for number in np.unique(labels[labels > 0]):
        mask = labels == number
        rows, columns = np.nonzero(mask)
        numbers, counts = np.unique(carried[mask], return_counts=True)
        pieces.append(
            _Piece(
                mask=mask,
                look=_look(mask, colours, centred),
                colours=colour_histogram(colours[mask]),
                centre=np.array([columns.mean(), rows.mean()]),
                velocity=-np.median(flow[:, mask], axis=1).astype(np.float64),
                area=float(len(rows)),
                carried={int(n): int(c) for n, c in zip(numbers, counts, strict=True) if n > 0},
                claim=claims.get(int(number), 0),
            )
        )
    return pieces


def _look(
    mask: Bool[np.ndarray, "h w"], colours: Colours, features: Float64[np.ndarray, "C i j"] | None
) -> Float64[np.ndarray, " D"]:
    """A unit vector: the colours' histogram and the mean feature, each of the same weight.

    The product of two is the mean of the histograms' Bhattacharyya coefficient and the features' cosine.
    """
    histogram = np.sqrt(colour_histogram(colours[mask]))
    if features is None:
        return _unit(histogram)
    weights = resize_map(mask, features.shape[1:])
    mean = features.reshape(len(features), -1) @ weights.ravel()
    return _unit(np.concatenate([_unit(histogram), _unit(mean)]))


def _unit(vector: Float64[np.ndarray, " D"]) -> Float64[np.ndarray, " D"]:
    return np.asarray(vector / max(float(np.linalg.norm(vector)), 1e-12), np.float64)


def _update(track: _Track, piece: _Piece, *, memory: float) -> None:
    """Updates the object with the frame's piece; an object that has just lost a part needs a memory of 0."""
    track.look = _unit(memory * track.look + (1 - memory) * piece.look)
    track.colours = memory * track.colours + (1 - memory) * piece.colours
    track.centre, track.area = piece.centre, piece.area
    track.velocity = (track.velocity + piece.velocity) / 2
    track.num_seen += 1
    track.num_hidden = 0
    track.is_at_border = bool(piece.mask[[0, -1]].any() or piece.mask[:, [0, -1]].any())
