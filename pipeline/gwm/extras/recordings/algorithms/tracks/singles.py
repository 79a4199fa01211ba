"""Surveys a video's masks: how large its objects are, whether they touch, and which components are single objects.

Connected components are followed from frame to frame. One that begins with a merge or ends in a split is a crowd,
unless the parts are fragments of one object. A *size* is the square root of a box's area.
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from gwm.extras.recordings.algorithms.tracks.detection import Components, Mask
from gwm_model.postprocessing.boxes import Boxes, gaps, size

MIN_COMPONENT_AREA_PX = 6.0
"""Smaller components of the shrunk masks are ignored."""
MIN_DURATION_S = 0.11
"""A component that lasts less long is no evidence."""
MIN_RELATIVE_AREA = 0.15
"""A component needs more than this share of the typical area to count as an object."""
MIN_OVERLAP = 0.15
"""Components of consecutive frames are linked if they share more than this much of the smaller one's area."""
LIMB_AREA_SHARE = 0.25
"""A component with at most this share of another's area may be a limb of it, and makes no merge or split."""
MAX_FRAGMENT_GAP = 0.5
"""The widest gap between the fragments of one object, in sizes."""
AREA_EXCHANGE_FACTOR = 1.5
"""Two parts exchange area if the ratio of their areas changes by more than this factor."""
AREA_EXCHANGE_S = 0.32
"""The exchange only counts if the parts are seen together for less than this time."""
MIN_FPS = 25
"""A lower frame rate counts as this one, because evidence takes several frames."""
MAX_FPS = 240
"""A higher frame rate counts as this one, because a survey may see only 64 frames in a row."""


class Observation(NamedTuple):
    """A connected component in one frame."""

    frame: int
    box: Boxes
    area: float
    chain: int = 0
    """The same for one component in consecutive frames."""


@dataclass(slots=True, eq=False)
class _Chain:
    """A component through the consecutive frames in which it neither merges nor splits."""

    observations: list[Observation] = field(default_factory=list)
    part_groups: list[list["_Chain"]] = field(default_factory=list)
    """Up to two groups: the chains that merged into this one, and those into which it split."""


class Survey(NamedTuple):
    """The result of `survey_masks`, in the pixels of the video."""

    object_px: float
    """The typical size of a single object."""
    singles: list[Observation]
    """The components that are taken for exactly one whole object."""
    crowd_share: float
    """The share of the components that are crowds, or fragments of one object."""
    has_simultaneous_objects: bool
    """Whether several single objects are seen at once."""


def survey_masks(masks: Iterable[tuple[int, Mask]], zoom: float = 1.0, fps: float = 25) -> Survey:
    """Finds the single objects in masks that were shrunk by `zoom`. Each mask comes with its position in the video."""
    chains = _follow_components(masks, zoom)
    fps = float(np.clip(fps, MIN_FPS, MAX_FPS))
    lasting = [chain for chain in chains if len(chain.observations) >= round(MIN_DURATION_S * fps)] or chains
    if not lasting:
        return Survey(1.0, [], 0.0, has_simultaneous_objects=False)
    typical = _median_by_size([observation for chain in lasting for observation in chain.observations])

    objects: dict[_Chain, list[Observation]] = {}
    for chain in lasting:
        if _median_by_size(chain.observations).area > MIN_RELATIVE_AREA * typical.area:
            objects[chain] = [observation._replace(chain=len(objects)) for observation in chain.observations]

    junctions = []  # the merges and splits of two or more objects
    for whole in chains:
        for group in whole.part_groups:
            parts = [part for part in group if part in objects]
            if len(parts) > 1:
                junctions.append((parts, whole))

    if junctions and all(_are_fragments(parts, whole, fps) for parts, whole in junctions):
        # No two objects ever touch, so any components that are near each other are fragments.
        not_single = {part for parts, _ in junctions for part in parts}
        singles = _isolated([observation for chain in objects for observation in objects[chain]], chains)
    else:
        not_single = {whole for _, whole in junctions}
        single_chains = [chain for chain in objects if chain not in not_single]
        singles = [observation for chain in single_chains for observation in objects[chain]]

    num_not_single = sum(len(chain.observations) for chain in not_single)
    frames_with_singles = {single.frame for single in singles}
    return Survey(
        object_px=float(size(_median_by_size(singles or [typical]).box)),
        singles=singles,
        crowd_share=num_not_single / max(1, num_not_single + len(singles)),
        has_simultaneous_objects=len(frames_with_singles) < 0.95 * len(singles),
    )


def _are_fragments(parts: list[_Chain], whole: _Chain, fps: float) -> bool:
    """Tells whether the parts of a merge or split belong to one object, as when a post hides its middle.

    Fragments stay near each other, and last less long than the whole. Behind a row of posts the whole is brief too.
    There, one fragment soon gains the area that another loses, which animals in a huddle do not.
    """
    parts_by_frame = [{observation.frame: observation for observation in part.observations} for part in parts]
    common_frames = set(parts_by_frame[0]).intersection(*parts_by_frame)
    boxes = np.array([[part[frame].box for frame in common_frames] for part in parts_by_frame])
    areas = np.array([[part[frame].area for frame in common_frames] for part in parts_by_frame])
    is_brief = len(common_frames) < round(AREA_EXCHANGE_S * fps)
    exchange_area = is_brief and np.ptp(np.log(areas / areas[0]), 1).max() > np.log(AREA_EXCHANGE_FACTOR)
    are_briefer_than_whole = max(map(len, parts_by_frame)) < len(whole.observations)
    if not (are_briefer_than_whole or exchange_area):
        return False
    return bool(gaps(boxes[:, None], boxes).max() < MAX_FRAGMENT_GAP)


def _isolated(candidates: list[Observation], chains: list[_Chain]) -> list[Observation]:
    """Returns the candidates that have no other component nearby, except for much smaller ones."""
    by_frame = defaultdict[int, list[Observation]](list)
    for chain in chains:
        for observation in chain.observations:
            by_frame[observation.frame].append(observation)

    isolated = []
    for candidate in candidates:
        min_area = LIMB_AREA_SHARE * candidate.area
        boxes = np.array([other.box for other in by_frame[candidate.frame] if other.area > min_area])
        if (gaps(candidate.box, boxes) < MAX_FRAGMENT_GAP).sum() == 1:  # only the candidate itself
            isolated.append(candidate)
    return isolated


def _median_by_size(observations: list[Observation]) -> Observation:
    """Returns the observation of median size. Each weighs the root of its area, so that many tiny ones count little."""
    order = np.argsort(size(np.array([observation.box for observation in observations])), kind="stable")
    cumulative_weights = np.sqrt([observations[index].area for index in order]).cumsum()
    middle = np.searchsorted(cumulative_weights, cumulative_weights[-1] / 2)
    return observations[int(order[middle])]


def _follow_components(masks: Iterable[tuple[int, Mask]], zoom: float) -> list[_Chain]:
    """Links the components of consecutive frames into chains. A merge, a split or a gap in the frames ends a chain."""
    chains: list[_Chain] = []
    previous: Components | None = None
    previous_chains: list[_Chain] = []
    previous_frame = 0
    for frame, mask in masks:
        current = Components.from_mask(mask, MIN_COMPONENT_AREA_PX)
        current_chains = [_Chain() for _ in current.areas]
        if previous is not None and frame == previous_frame + 1 and previous_chains and current_chains:
            _continue_chains(previous_chains, current_chains, _overlap_links(previous, current, mask))
        chains += [chain for chain in current_chains if not chain.observations]
        for chain, box, area in zip(current_chains, current.boxes, current.areas, strict=True):
            chain.observations.append(Observation(frame, box / zoom, float(area) / zoom**2))
        previous = current
        previous_chains = current_chains
        previous_frame = frame
    return chains


def _overlap_links(previous: Components, current: Components, current_mask: Mask) -> np.ndarray:
    """Returns which previous component (row) overlaps which current one (column), without the links of limbs."""
    shared_px = np.zeros((len(previous.areas) + 1, len(current.areas) + 1))
    np.add.at(shared_px, (previous.labels[current_mask], current.labels[current_mask]), 1)
    links = shared_px[1:, 1:] > MIN_OVERLAP * np.minimum.outer(previous.areas, current.areas)
    previous_areas = links * previous.areas[:, None]
    current_areas = links * current.areas
    links &= previous_areas > LIMB_AREA_SHARE * previous_areas.max(0)
    links &= current_areas > LIMB_AREA_SHARE * current_areas.max(1, keepdims=True)
    return np.asarray(links)


def _continue_chains(previous: list[_Chain], current: list[_Chain], links: np.ndarray) -> None:
    """Replaces each new chain in `current` by the previous one that it continues, and records merges and splits."""
    splits = links.sum(1) > 1
    merges = links.sum(0) > 1
    for row, column in np.argwhere(links & ~splits[:, None] & ~merges):
        current[column] = previous[row]
    for row in np.flatnonzero(splits):
        previous[row].part_groups.append([current[column] for column in np.flatnonzero(links[row])])
    for column in np.flatnonzero(merges):
        current[column].part_groups.append([previous[row] for row in np.flatnonzero(links[:, column])])
