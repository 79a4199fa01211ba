"""The cost of joining the end of one track to the start of another, by motion, size and look."""

import numpy as np

from gwm_model.extras.tracks.detection import DETECTION
from gwm_model.postprocessing.boxes import area, centre, intersections, size

JITTER, DRIFT, TURN = 0.25, 0.15, 0.35
"""How far an object strays from its course: in its sizes, in sizes a second, and as a share of its way."""
SIZE_WEIGHT, LOOK_WEIGHT, SPREAD_WEIGHT, MAX_COST = 1.5, 20.0, 0.5, 4.0
ALIKE = 0.99
"""Looks that are more similar than this tell nothing."""
END = np.dtype(
    [
        ("time_s", "f8"),
        ("box", "f8", 4),
        ("at_border", "?"),
        ("place", "f8", 2),
        ("velocity", "f8", 2),
        ("has_velocity", "?"),
        ("size", "f8"),
        ("look", "f8", DETECTION["look"].shape),
    ]
)


def end_of(times_s: np.ndarray, found: np.ndarray, num_near: int, tempo: float) -> np.ndarray:
    """The END at the first of a track's detections. All give its look, and the near ones its motion and size."""
    boxes, near_s = found["box"][:num_near].astype(float), times_s[:num_near] - times_s[:num_near].mean()
    places = centre(boxes)
    velocity = near_s @ places / (near_s @ near_s + 0.002 * len(boxes) / tempo**2)
    place = (places[0] + places.mean(0) + velocity * near_s[0]) / 2
    look = (found["look"] * found["score"][:, None] ** 2).sum(0)
    look /= np.linalg.norm(look) + 1e-9
    outermost = times_s[0], boxes[0], found["at_border"][0]
    return np.array((*outermost, place, velocity, len(boxes) > 1, size(boxes).mean(), look), END)


def join_costs(ends: np.ndarray, starts: np.ndarray, step_s: float, tempo: float) -> np.ndarray:
    """Of each end (row) with each start; above MAX_COST they are two objects."""
    overlap = intersections(ends["box"], starts["box"]) / np.minimum.outer(
        area(ends["box"]), area(starts["box"])
    )
    unlike, ends = (ALIKE - np.einsum("ik,jk", ends["look"], starts["look"])).clip(0), ends[:, None]
    gap_s = abs(starts["time_s"] - ends["time_s"])
    is_next = gap_s < 1.5 * step_s
    velocities = [
        np.where(one["has_velocity"][..., None], one["velocity"], other["velocity"])
        for one, other in ((ends, starts), (starts, ends))
    ]
    ways, usual = np.stack(velocities) * gap_s[..., None], (ends["size"] + starts["size"]) / 2
    astray = np.linalg.norm(starts["place"] - ends["place"] - ways, axis=-1).mean(0) / usual
    spread = JITTER + DRIFT * tempo * gap_s + TURN * np.linalg.norm(ways, axis=-1).mean(0) / usual
    # What is so fast that it never overlaps itself has no velocity yet.
    spread = np.maximum(
        spread, (is_next & ~ends["has_velocity"] & ~starts["has_velocity"]) * astray.clip(0, 1.5)
    )
    costs = (
        astray / spread
        + SPREAD_WEIGHT * np.log(spread / JITTER)
        + SIZE_WEIGHT * abs(np.log(ends["size"] / starts["size"]))
        + LOOK_WEIGHT * unlike
        + (ends["at_border"] | starts["at_border"]) * (gap_s - step_s).clip(0, 2)
    )
    # What comes into view, or leaves it, changes its size and look from one frame to the next.
    return np.asarray(np.where(is_next & (overlap > 0.4), np.minimum(costs, MAX_COST - 0.2 * overlap), costs))
