"""The cost of joining the end of one tracklet to the start of another, from their motion, size and appearance.

Distances are in object *sizes*: the square root of a box's area. `tempo` is how many times faster than pedestrians the
video's objects move, and at least 1.

The camera's own motion is not compensated, so an object that is hidden during a pan may get a new track.
"""

import numpy as np

from gwm_model.detector.appearance import DESCRIPTOR_LENGTH
from gwm_model.postprocessing.boxes import area, centre, intersections, size

POSITION_NOISE = 0.25
"""The expected error of a position that is extrapolated over no time, in sizes."""
DRIFT_PER_S = 0.15
"""How much that error grows in a second, in sizes."""
DRIFT_PER_DISTANCE = 0.35
"""How much it grows with the extrapolated distance, as a share of that distance."""
UNCERTAINTY_WEIGHT = 0.5
"""The weight of the logarithm of the expected error, which makes short gaps cheaper than long ones."""
SIZE_WEIGHT = 1.5
"""The weight of the logarithm of the change in size."""
APPEARANCE_WEIGHT = 20.0
"""The weight of the cosine distance between the appearance descriptors."""
SAME_APPEARANCE = 0.99
"""Descriptors with a higher cosine similarity count as identical."""
MAX_COST = 4.0
"""Two tracklets whose join costs more are different objects."""
CONSECUTIVE_STEPS = 1.5
"""Two frames are consecutive if they are less than this many usual frame intervals apart."""
MIN_HEADING_SPEED = 1.0
"""An object has a direction if it moves by this many sizes a second. Below that, jitter decides."""
OPPOSITE_COSINE = -0.8
"""Two directions with a lower cosine are opposite. The box of a half-hidden object can swerve by 130 degrees."""
LEAVING_DISTANCE = 0.6
"""An object leaves if its centre is outside the frame after at most this many sizes in its direction."""

ENDPOINT = np.dtype(
    [
        ("time_s", "f8"),  # this and the next two are those of the outermost detection
        ("box", "f8", 4),
        ("at_border", "?"),
        ("position", "f8", 2),  # smoothed
        ("velocity", "f8", 2),  # in pixels a second
        ("has_velocity", "?"),
        ("size", "f8"),
        ("appearance", "f8", DESCRIPTOR_LENGTH),  # a unit vector
    ]
)
"""The state of an object at the start or the end of a tracklet."""


def estimate_endpoints(
    times_s: np.ndarray, detections: np.ndarray, num_motion_frames: int, tempo: float
) -> np.ndarray:
    """Returns the ENDPOINT at the first detection of each tracklet (row). For their ends, reverse the rows.

    The first `num_motion_frames` detections give the motion and the size, and all of them give the appearance.
    """
    boxes = detections["box"][:, :num_motion_frames].astype(float)
    centres = centre(boxes)
    motion_times_s = times_s[:, :num_motion_frames]
    centred_s = motion_times_s - motion_times_s.mean(1, keepdims=True)
    ridge = 0.002 * boxes.shape[1] / tempo**2
    velocities = (centred_s[:, None] @ centres)[:, 0] / (np.vecdot(centred_s, centred_s) + ridge)[:, None]
    appearances = (detections["appearance"] * detections["score"][..., None] ** 2).sum(1)
    norms = np.sqrt(np.vecdot(appearances, appearances))

    endpoints = np.zeros(len(detections), ENDPOINT)
    endpoints["time_s"] = times_s[:, 0]
    endpoints["box"] = boxes[:, 0]
    endpoints["at_border"] = detections["at_border"][:, 0]
    # Halfway between the first centre and the fitted line.
    endpoints["position"] = (centres[:, 0] + centres.mean(1) + velocities * centred_s[:, :1]) / 2
    endpoints["velocity"] = velocities
    endpoints["has_velocity"] = boxes.shape[1] > 1
    endpoints["size"] = size(boxes).mean(1)
    endpoints["appearance"] = appearances / (norms[:, None] + 1e-9)
    return endpoints


def join_costs(ends: np.ndarray, starts: np.ndarray, step_s: float, tempo: float) -> np.ndarray:
    """Returns the cost of joining each end (row) to each start (column). Frames are usually `step_s` apart."""
    smaller_areas = np.minimum.outer(area(ends["box"]), area(starts["box"]))
    overlap = intersections(ends["box"], starts["box"]) / smaller_areas
    similarity = np.einsum("ik,jk", ends["appearance"], starts["appearance"])
    ends = ends[:, None]
    gap_s = abs(starts["time_s"] - ends["time_s"])
    is_consecutive = gap_s < CONSECUTIVE_STEPS * step_s

    # The gap is bridged once with each side's velocity, and the two errors are averaged.
    end_velocity = np.where(ends["has_velocity"][..., None], ends["velocity"], starts["velocity"])
    start_velocity = np.where(starts["has_velocity"][..., None], starts["velocity"], ends["velocity"])
    displacements = np.stack([end_velocity, start_velocity]) * gap_s[..., None]
    mean_size = (ends["size"] + starts["size"]) / 2
    error = np.linalg.norm(starts["position"] - ends["position"] - displacements, axis=-1).mean(0) / mean_size
    distance_px = np.linalg.norm(displacements, axis=-1).mean(0)
    expected_error = (
        POSITION_NOISE + DRIFT_PER_S * tempo * gap_s + DRIFT_PER_DISTANCE * distance_px / mean_size
    )
    # An object that is so fast that it never overlaps itself has only tracklets of one frame, without a velocity.
    is_motion_unknown = is_consecutive & ~ends["has_velocity"] & ~starts["has_velocity"]
    expected_error = np.maximum(expected_error, is_motion_unknown * error.clip(0, 1.5))

    may_have_left = ends["at_border"] | starts["at_border"]
    costs = (
        error / expected_error
        + UNCERTAINTY_WEIGHT * np.log(expected_error / POSITION_NOISE)
        + SIZE_WEIGHT * abs(np.log(ends["size"] / starts["size"]))
        + APPEARANCE_WEIGHT * (SAME_APPEARANCE - similarity).clip(0)
        + may_have_left * (gap_s - step_s).clip(0, 2)
    )
    # An object that comes into view, or leaves it, changes its size and appearance from one frame to the next.
    # Overlapping boxes of consecutive frames can therefore always be joined.
    capped_costs = np.minimum(costs, MAX_COST - 0.2 * overlap)
    return np.asarray(np.where(is_consecutive & (overlap > 0.4), capped_costs, costs))


def are_other_objects(
    ends: np.ndarray, starts: np.ndarray, step_s: float, frame_px: tuple[int, int] | None
) -> np.ndarray:
    """Marks each end (row) that a start (column) cannot continue, however near and alike the two are.

    The first object has left the frame, or the second has just entered it, or it moves the other way.
    """
    overlaps = intersections(ends["box"], starts["box"]) > 0
    ends = ends[:, None]
    gap_s = starts["time_s"] - ends["time_s"]
    is_seen_turning = overlaps & (gap_s < CONSECUTIVE_STEPS * step_s)
    cosine = np.vecdot(_heading(ends), _heading(starts))
    are_other = cosine < OPPOSITE_COSINE
    if frame_px is not None:
        are_other |= _is_outside_after(ends, gap_s, frame_px) | _is_outside_after(starts, -gap_s, frame_px)
    return np.asarray(are_other & ~is_seen_turning)


def _heading(endpoints: np.ndarray) -> np.ndarray:
    """Returns the unit vector of each object's direction, or zeros if it is too slow to have one."""
    speed_px = np.linalg.norm(endpoints["velocity"], axis=-1)
    has_heading = speed_px > MIN_HEADING_SPEED * endpoints["size"]
    return np.asarray(endpoints["velocity"] * (has_heading / (speed_px + 1e-9))[..., None])


def _is_outside_after(endpoints: np.ndarray, time_s: np.ndarray, frame_px: tuple[int, int]) -> np.ndarray:
    """Marks the objects near a border that are beyond it after some time, which is negative for the past."""
    reach_px = LEAVING_DISTANCE * endpoints["size"]
    distance_px = np.clip(np.linalg.norm(endpoints["velocity"], axis=-1) * time_s, -reach_px, reach_px)
    position = endpoints["position"] + _heading(endpoints) * distance_px[..., None]
    return np.asarray(((position < 0) | (position > frame_px[::-1])).any(-1))
