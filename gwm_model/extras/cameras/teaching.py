"""The direct way: the labeller is the teacher of a camera's student (`training.py`), without RAFT and without a head.

The size of what moves decides the resolution. Later clips of a camera begin with the check of its earlier student.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial

import cv2
import numpy as np
import torch

from gwm_model.cores import Mapper, one_thread_each
from gwm_model.extras.cameras.student import Student
from gwm_model.extras.cameras.teacher import Footage, Teacher
from gwm_model.extras.cameras.training import (
    FEWEST_IN_VIEW,
    SPECK,
    Taught,
    Training,
    agreement,
    fixed_sections,
)
from gwm_model.extras.cameras.views import (
    FEWEST_FRAMES,
    LEAST_FREE,
    LEAST_IN_VIEW,
    SAME_VIEW,
    Frame,
    distance,
    find_views,
    most_novel,
    nearest_views,
)
from gwm_model.images import Image, anchor_positions
from gwm_model.networks.segmenter import Segmenter
from gwm_model.scene.background import Map

TAUGHT, CHECKED, COMPOSITES = 18, 4, 2
"""Frames; a scene in which nothing moves gets three times the composites."""
SEARCHED, DOUBTFUL = 64, 4
"""Among so many frames, those of which the student is least sure are taught next."""
STEPS, FURTHER_STEPS = 200, 80
STEPS_A_FRAME = 8
"""Labelling a frame takes about as long as so many training steps."""
MEASURED, SMALL_AREA, MOST_ZOOM = 6, 0.012, 2.0
"""Objects that cover less of so many frames get a higher resolution."""
SHAKEN_SHARE = 0.15
GOOD, USABLE = 0.65, 0.45
"""Below the first agreement a frame is taught; below the second, in the mean, its section fails."""
MOST_COVERED = 0.6
"""Masks that usually cover more come from a wrong background."""


def teach(
    footage: Footage,
    segmenter: Segmenter,
    earlier: Student | None = None,
    progress: Callable[[float], None] = lambda _: None,
) -> Taught:
    """Teaches and checks a student; on CPUs, the same arguments give the same one.

    Args:
        footage: frames of one camera.
        segmenter: gives the backbone and the general model, and its device is the student's.
        earlier: the student of earlier clips of this camera.
        progress: hears now and then about what fraction of the work is done.
    """
    thumbnails, sections = footage.thumbnails, footage.sections
    fewest = max(FEWEST_IN_VIEW, round(FEWEST_FRAMES / footage.num_frames * len(sections)))
    views = find_views(thumbnails, max(1, min(fewest, len(sections) // 2)))
    if not views:
        return Taught()
    medians = np.stack([np.median(thumbnails[view], 0) for view in views])
    has_view = np.min([distance(thumbnails, each, LEAST_FREE) for each in medians], 0) < SAME_VIEW
    if not (fixed := fixed_sections(sections, has_view, LEAST_IN_VIEW)):
        return Taught()
    with one_thread_each(next(segmenter.parameters()).device) as mapper:
        training = _Training(footage, segmenter, medians, mapper, progress)
        if earlier is not None:
            training.take_over(earlier, views)
            if min(map(min, training.check(fixed).values())) >= GOOD:
                return training.result(fixed)
        training.begin(np.concatenate([*fixed.values()]), views, is_new=earlier is None)
        if behind := {n: fixed[n] for n, scores in training.check(fixed).items() if min(scores) < GOOD}:
            training.learn([frame for frame, score in training.scores.items() if score < GOOD], FURTHER_STEPS)
            training.check(behind, at_least=3)
        return training.result(fixed)


def zoom_for(masks: Sequence[np.ndarray], native_zoom: float) -> float:
    """The zoom, in steps of a half, at which the usual object of these masks is not small; the largest without any."""
    pieces = (
        cv2.connectedComponentsWithStats(each.view(np.uint8))[2][1:, cv2.CC_STAT_AREA] for each in masks
    )
    areas = np.sort(np.concatenate([*pieces, [1]])) / masks[0].size
    usual = areas[np.searchsorted(areas.cumsum(), areas.sum() / 4)]
    return max(1.0, round(2 * min(float(np.sqrt(SMALL_AREA / usual)), native_zoom - 0.2, MOST_ZOOM)) / 2)


class _Training(Training):
    """A training by the labeller. Only checked frames that show something get a score."""

    def __init__(
        self,
        footage: Footage,
        segmenter: Segmenter,
        medians: np.ndarray,
        mapper: Mapper,
        progress: Callable[[float], None],
    ) -> None:
        self._footage, self._medians, self._map = footage, medians, mapper
        # Not a method: in a reference cycle, each cohort's features would stay until a rare full garbage collection.
        tick = _step_counter(len({*footage.sections}), progress)
        self._teacher = teacher = Teacher(footage, segmenter, mapper, partial(tick, STEPS_A_FRAME))
        super().__init__(lambda frame: np.ascontiguousarray(teacher.picture(frame).transpose(2, 0, 1)), tick)
        views, gains = nearest_views(footage.thumbnails, medians)
        changes = gains[:, None] * footage.thumbnails - medians[views]
        side = round(changes.shape[1] ** 0.5)
        self._changes = changes * self._watched((side, side)).ravel()
        self._areas = list[float]()

    def take_over(self, earlier: Student, views: Sequence[np.ndarray]) -> None:
        """Goes on with an earlier student, whose backgrounds are renewed where the scene has changed."""
        known = earlier.backgrounds.permute(0, 2, 3, 1).contiguous().cpu().numpy()
        distances = (distance(earlier.views, median) for median in self._medians)
        same = [known[each.argmin()] if each.min() < SAME_VIEW else None for each in distances]
        self._teacher.set_zoom(earlier.zoom, views, same)
        self.student = self._new_student(earlier.zoom, shakes=earlier.shakes)
        self.student.network.load_state_dict(earlier.network.state_dict())

    def begin(self, pool: np.ndarray, views: Sequence[np.ndarray], *, is_new: bool) -> None:
        """Teaches the first frames: half of them novel, and half spread evenly."""
        teacher, count = self._teacher, max(1, min(TAUGHT + 2 * len(views) - 2, len(pool) // 2) // 2)
        even = pool[anchor_positions(len(pool), count)].tolist()
        frames = [*dict.fromkeys([*self.checked, *self._novel(pool, count), *even])]
        if is_new:
            zoom = self._choose_zoom(frames[:: max(1, len(frames) // MEASURED)], views)
        teacher.fit_probe(frames)
        if is_new:
            self.student = self._new_student(zoom, shakes=len(teacher.shaken) >= SHAKEN_SHARE * len(frames))
        is_empty = np.max(teacher.masks(frames)) < 0.5
        for seed, frame in enumerate(frames[-COMPOSITES * (3 if is_empty else 1) :]):
            self._add(*_with_shapes(teacher.picture(frame), teacher.masks([frame])[0], seed))
        self.learn(frames, STEPS)
        others = self.spread(pool, SEARCHED)
        masks = self.masks(others, self._map)
        doubts = [np.minimum(each, 1 - each)[each > 0.2].sum() / (each.sum() + 100) for each in masks]
        doubtful = np.argsort(doubts)[::-1][: min(DOUBTFUL, len(others) // 2)]
        self.learn([others[place] for place in doubtful], FURTHER_STEPS)
        if not any(self._areas):  # pasted shapes alone do not tell it how bold to be
            self.student.calibrate([sample[:-1] for sample in self._samples[-len(self.taught) :]])

    def learn(self, frames: Sequence[int], num_steps: int) -> None:
        """Has the teacher label these frames, and fits the student."""
        masks = self._teacher.masks(frames)
        self._areas += [float(np.mean(mask * self._watched(mask.shape) > 0.5)) for mask in masks]
        self.fit(frames, masks, num_steps, self._map)

    def check(self, sections: Mapping[int, np.ndarray], at_least: int = 1) -> dict[int, list[float]]:
        """Checks so many more frames of these sections; returns the scores of each, with 1 where nothing moves."""
        count = max(at_least, -(-CHECKED // len(sections)))
        self.checked += [frame for own in sections.values() for frame in self._novel(own, count)]
        if not self.taught:
            self._teacher.fit_probe(self.checked)
        speck = max(SPECK, float(np.quantile(self._areas or [0.0], 0.75)) / 4)
        watched, self.scores = self._watched(self._teacher.size_px), {}
        found, wanted = self.masks(self.checked, self._map), self._teacher.masks(self.checked)
        for frame, *both in zip(self.checked, found, wanted, strict=True):
            own, teachers = (each * watched > 0.5 for each in both)
            if np.mean(own | teachers) > SPECK:
                self.scores[frame] = agreement(own, teachers, speck)
        return {number: self.scores_in(own) or [1.0] for number, own in sections.items()}

    def result(self, sections: Mapping[int, np.ndarray]) -> Taught:
        """The student, if it has passed anywhere."""
        scores = {number: self.scores_in(own) for number, own in sections.items()}
        passed = {number: own for number, own in scores.items() if np.mean(own or [1.0]) >= USABLE}
        if not passed or np.median(self._areas or [0.0]) > MOST_COVERED:
            return Taught()
        frames = [*self.taught, *self.checked][: 2 * TAUGHT]
        examples = [*zip((self._teacher.seen[n] for n in frames), self.masks(frames, self._map), strict=True)]
        return Taught(student=self.student, agreements=passed, num_taught=len(self.taught), examples=examples)

    def _choose_zoom(self, frames: Sequence[int], views: Sequence[np.ndarray]) -> float:
        def masks_at(zoom: float) -> list[np.ndarray]:
            self._teacher.set_zoom(zoom, views)
            return [each * self._watched(each.shape) > 1 for each in self._teacher.rough(frames)]

        zoom = zoom_for(masks_at(1.0), self._teacher.native_zoom)
        if zoom > 1 and not np.any(masks_at(zoom)):  # nothing moves
            self._teacher.set_zoom(zoom := 1.0, views)
        return zoom

    def _new_student(self, zoom: float, *, shakes: bool) -> Student:
        backgrounds = torch.from_numpy(self._teacher.backgrounds).contiguous()
        return Student(backgrounds, torch.tensor([zoom, float(shakes)])).to(self._teacher.device).eval()

    def _novel(self, frames: np.ndarray, count: int) -> list[int]:
        known = np.concatenate([np.zeros_like(self._changes[:1]), self._changes[self.taught]])
        return most_novel(self._changes, self.unseen(frames), known, count)

    def _watched(self, size_px: Sequence[int]) -> Map:
        if self._footage.watched is None:
            return np.ones(size_px, np.float32)
        return np.asarray(cv2.resize(self._footage.watched, size_px[::-1], interpolation=cv2.INTER_AREA))


def _step_counter(num_sections: int, progress: Callable[[float], None]) -> Callable[..., None]:
    """Counts work in training steps. Further checks are not foreseen, so the last fifth fills ever more slowly."""
    expected, done = STEPS + FURTHER_STEPS + STEPS_A_FRAME * (TAUGHT + DOUBTFUL + CHECKED + num_sections), 0.0

    def tick(steps: int = 1) -> None:
        nonlocal done
        done += steps / expected
        progress(done if done < 0.8 else 1 - 0.16 / done)

    return tick


def _with_shapes(picture: Image, mask: Map, seed: int) -> tuple[Frame, Map]:
    """A frame with textured ellipses pasted in: so a student also marks what is unlike all that it was shown."""
    random, (height, width) = np.random.default_rng(seed), mask.shape
    for _ in range(5):
        shape, centre = np.zeros(mask.shape, np.uint8), random.uniform(0, (width, height))
        axes = random.uniform(0.03, (0.12, 0.3)) * np.sqrt(mask.size)
        cv2.ellipse(shape, (centre.tolist(), axes.tolist(), random.uniform(0, 180)), 1, -1)
        colour = (
            np.array(cv2.mean(picture, shape)[:3]) + random.uniform(70, 186) + random.normal(0, 15, 3)
        ) % 256
        texture = np.roll(picture, random.integers(0, mask.shape), (0, 1)) / 2
        filling = (texture - cv2.mean(texture, shape)[:3] + colour).clip(0, 255).astype(np.uint8)
        picture, mask = np.where(shape[..., None], filling, picture), np.maximum(mask, shape)
    return np.ascontiguousarray(picture.transpose(2, 0, 1)), mask
