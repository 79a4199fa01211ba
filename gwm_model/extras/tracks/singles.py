"""What a video's masks say of its objects: how large they are, whether they meet, and which components are single."""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from gwm_model.extras.tracks.detection import Components, Mask
from gwm_model.postprocessing.boxes import Boxes, gaps, size

MIN_LENGTH_S = 0.11
"""A briefer component is no evidence."""
MIN_TRADE, TRADE_S = 1.5, 0.32
"""Parts trade area if the ratio of their areas changes by this factor, within this time."""
FPS_RANGE = 25, 240
"""Rates are clipped to it: evidence takes several frames, and a survey may see only 64 in a row."""
NEAR = 0.5
"""The widest gap between pieces of one object, in sizes."""
PEER_SHARE = 0.25
"""A component of less than this share of another's area may be a limb of it."""


class Sighting(NamedTuple):
    """A component of one frame."""

    frame: int
    box: Boxes
    area: float
    chain: int = 0
    """The same for one component in consecutive frames."""


@dataclass(slots=True, eq=False)
class _Chain:
    """A component through the frames in which it neither merges nor splits."""

    sightings: list[Sighting] = field(default_factory=list)
    parts: list[list["_Chain"]] = field(default_factory=list)
    """Those that merged into it, and those into which it split."""


class Survey(NamedTuple):
    """The result of `survey`, in the pixels of the video."""

    object_px: float
    singles: list[Sighting]
    """Components that no merge has made and no split ends; where only pieces meet, those that are alone."""
    crowd_share: float
    """The share of the others: crowds, and pieces of one object."""
    has_company: bool
    """Whether several objects are seen at once."""


def survey(masks: Iterable[tuple[int, Mask]], zoom: float = 1.0, fps: float = 25) -> Survey:
    """Follows the components of masks that were shrunk by `zoom`, each with its position among the video's frames."""
    chains, fps = _chains(masks, zoom), float(np.clip(fps, *FPS_RANGE))
    lasting = [chain for chain in chains if len(chain.sightings) >= round(MIN_LENGTH_S * fps)] or chains
    if not lasting:
        return Survey(1.0, [], 0.0, has_company=False)
    usual = _usual([each for chain in lasting for each in chain.sightings])
    objects = dict.fromkeys(chain for chain in lasting if _usual(chain.sightings).area > 0.15 * usual.area)
    changes = [
        ([part for part in each if part in objects], chain) for chain in chains for each in chain.parts
    ]
    meetings = [(parts, whole) for parts, whole in changes if len(parts) > 1]
    crowds = {whole for _, whole in meetings}
    numbered = {
        chain: [each._replace(chain=number) for each in chain.sightings]
        for number, chain in enumerate(objects)
    }
    if meetings and all(_are_pieces(*each, fps) for each in meetings):
        # No two objects meet, so neighbours are pieces.
        crowds = {part for parts, _ in meetings for part in parts}
        singles = _alone([each for own in numbered.values() for each in own], chains)
    else:
        singles = [each for chain, own in numbered.items() if chain not in crowds for each in own]
    frames = [each.frame for each in singles]
    object_px = float(size(_usual(singles or [usual]).box))
    crowded = sum(len(chain.sightings) for chain in crowds)
    return Survey(
        object_px,
        singles,
        crowded / max(1, crowded + len(singles)),
        has_company=len({*frames}) < 0.95 * len(frames),
    )


def _are_pieces(parts: list[_Chain], whole: _Chain, fps: float) -> bool:
    """Whether they are brief and never far from each other, as when a post cuts one object.

    Behind a row of posts the whole is brief too. There one piece soon gains what another loses, which animals in a
    huddle do not.
    """
    seen = [{each.frame: each for each in part.sightings} for part in parts]
    frames = set(seen[0]).intersection(*seen)
    boxes = np.array([[part[frame].box for frame in frames] for part in seen])
    areas = np.array([[part[frame].area for frame in frames] for part in seen])
    is_brief = len(frames) < round(TRADE_S * fps)
    trade_area = is_brief and np.ptp(np.log(areas / areas[0]), 1).max() > np.log(MIN_TRADE)
    are_briefer = max(map(len, seen)) < len(whole.sightings)
    return bool((are_briefer or trade_area) and gaps(boxes[:, None], boxes).max() < NEAR)


def _alone(sightings: list[Sighting], chains: list[_Chain]) -> list[Sighting]:
    """Those near which there is nothing but specks and limbs."""
    frames = defaultdict[int, list[Sighting]](list)
    for each in (each for chain in chains for each in chain.sightings):
        frames[each.frame].append(each)

    def is_alone(one: Sighting) -> bool:
        peers = np.array([each.box for each in frames[one.frame] if each.area > PEER_SHARE * one.area])
        return bool((gaps(one.box, peers) < NEAR).sum() == 1)

    return [*filter(is_alone, sightings)]


def _usual(sightings: list[Sighting]) -> Sighting:
    """That of median size; specks, of which there may be many, count little."""
    order = np.argsort(size(np.array([each.box for each in sightings])), kind="stable")
    weights = np.sqrt([sightings[each].area for each in order]).cumsum()
    return sightings[int(order[np.searchsorted(weights, weights[-1] / 2)])]


def _chains(masks: Iterable[tuple[int, Mask]], zoom: float) -> list[_Chain]:
    chains, live, last, last_frame = list[_Chain](), list[_Chain](), None, 0
    for frame, mask in masks:
        now = Components.of(mask, 6.0)
        following = [_Chain() for _ in now.areas]
        if last is not None and frame == last_frame + 1 and live and following:
            common = np.zeros((len(live) + 1, len(following) + 1))
            np.add.at(common, (last.labels[mask], now.labels[mask]), 1)
            links = common[1:, 1:] > 0.15 * np.minimum.outer(last.areas, now.areas)
            before, after = links * last.areas[:, None], links * now.areas
            links &= (before > PEER_SHARE * before.max(0)) & (
                after > PEER_SHARE * after.max(1, keepdims=True)
            )
            splits, merges = links.sum(1) > 1, links.sum(0) > 1
            for row, column in np.argwhere(links & ~splits[:, None] & ~merges):
                following[column] = live[row]
            for row in np.flatnonzero(splits):
                live[row].parts.append([following[each] for each in np.flatnonzero(links[row])])
            for column in np.flatnonzero(merges):
                following[column].parts.append([live[each] for each in np.flatnonzero(links[:, column])])
        chains += [chain for chain in following if not chain.sightings]
        for chain, box, area in zip(following, now.boxes, now.areas, strict=True):
            chain.sightings.append(Sighting(frame, box / zoom, float(area) / zoom**2))
        live, last, last_frame = following, now, frame
    return chains
