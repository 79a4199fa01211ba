"""Trains a per-camera network (the *student*) on motion pseudo-labels alone, without RAFT and without a trained model.

`training.py` has the outline. Frames are named by their index in the sampled `Footage`. A *section* is a consecutive
part of a video, which is validated by itself, and a *view* is a set of frames with the same scenery and light. The size
of what moves decides the resolution. For later clips of a camera, its earlier student is validated first.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial

import cv2
import numpy as np
import torch

from gwm.extras.recordings.algorithms.cameras.student import Student
from gwm.extras.recordings.algorithms.cameras.teacher import Footage, PseudoLabeller
from gwm.extras.recordings.algorithms.cameras.training import (
    MIN_SAMPLED_VIEW_FRAMES,
    NEGLIGIBLE_AREA,
    StudentTrainer,
    TrainingResult,
    agreement,
    static_sections,
)
from gwm.extras.recordings.algorithms.cameras.views import (
    MIN_STATIC_SHARE,
    MIN_UNCOVERED_SHARE,
    MIN_VIEW_FRAMES,
    SAME_VIEW_DISTANCE,
    Frame,
    Thumbnails,
    find_views,
    most_novel,
    nearest_views,
    view_distance,
)
from gwm_model.cores import Mapper, one_thread_each
from gwm_model.images import Image, anchor_positions
from gwm_model.networks.segmenter import Segmenter
from gwm_model.scene.background import Map

NUM_TRAINING_FRAMES = 18
"""The first training has about this many frames, and two more for each further view."""
MIN_VALIDATION_FRAMES = 4
"""A validation adds at least this many frames in all, and at least one for each section."""
REVALIDATION_FRAMES = 3
"""After further training, each section that needed it is validated on at least this many more frames."""
NUM_COMPOSITES = 2
"""This many training frames are added again with shapes pasted in, or three times as many if nothing moves."""
UNCERTAINTY_CANDIDATES = 64
"""After the first training, the student's uncertainty is measured on this many other frames."""
NUM_UNCERTAIN_FRAMES = 4
"""This many of them, the most uncertain, become training frames."""
FIRST_STEPS = 200
"""The number of steps of the first training."""
FURTHER_STEPS = 80
"""The number of steps of each later training."""
LABELLING_COST_STEPS = 8
"""Labelling a frame takes about as long as this many training steps. Only the progress depends on it."""
ZOOM_FRAMES = 6
"""The objects' size, which decides the zoom, is measured on about this many frames."""
SMALL_OBJECT_AREA = 0.012
"""Objects that cover a smaller fraction of the frame get a higher resolution."""
MAX_ZOOM = 2.0
"""The resolution is raised by at most this factor along each side."""
MIN_SHAKEN_SHARE = 0.15
"""A camera shakes if this share of the training frames had to be aligned with their background."""
RETRAIN_BELOW = 0.65
"""A validation frame with a lower agreement becomes a training frame."""
MIN_AGREEMENT = 0.45
"""A section with a lower mean agreement fails."""
MAX_FOREGROUND_AREA = 0.6
"""Pseudo-labels that typically cover a larger fraction of the frame come from a wrong background."""


def train_student(
    footage: Footage,
    segmenter: Segmenter,
    earlier: Student | None = None,
    on_progress: Callable[[float], None] = lambda _: None,
) -> TrainingResult:
    """Trains a student on pseudo-labels, and validates it. On CPUs, the same arguments give the same student.

    Args:
        footage: frames of one camera.
        segmenter: has the backbone and the built-in model. The student is trained on its device.
        earlier: the student of earlier clips of this camera. If it passes validation, it is not trained further.
        on_progress: is called now and then with the fraction of the work that is done.
    """
    thumbnails = footage.thumbnails
    num_sampled = len(footage.sections)
    min_frames = max(MIN_SAMPLED_VIEW_FRAMES, round(MIN_VIEW_FRAMES / footage.num_frames * num_sampled))
    views = find_views(thumbnails, max(1, min(min_frames, num_sampled // 2)))
    if not views:
        return TrainingResult()
    view_thumbnails = np.stack([np.median(thumbnails[view], 0) for view in views])
    distances = np.min([view_distance(thumbnails, view, MIN_UNCOVERED_SHARE) for view in view_thumbnails], 0)
    sections = static_sections(footage.sections, distances < SAME_VIEW_DISTANCE, MIN_STATIC_SHARE)
    if not sections:
        return TrainingResult()

    with one_thread_each(next(segmenter.parameters()).device) as mapper:
        trainer = _PseudoLabelTrainer(footage, segmenter, view_thumbnails, mapper, on_progress)
        if earlier is not None:
            trainer.start_from(earlier, views)
            if not trainer.validate(sections):
                return trainer.result(sections)
        trainer.train_first(np.concatenate(list(sections.values())), views, is_new=earlier is None)
        weak_sections = trainer.validate(sections)
        if weak_sections:
            hard_frames = [frame for frame, score in trainer.scores.items() if score < RETRAIN_BELOW]
            trainer.train(hard_frames, FURTHER_STEPS)
            trainer.validate(weak_sections, min_frames_per_section=REVALIDATION_FRAMES)
        return trainer.result(sections)


def zoom_for(masks: Sequence[np.ndarray], native_zoom: float) -> float:
    """Returns the zoom, from 1 in steps of a half, at which the typical object of these masks is no longer small.

    It is limited by MAX_ZOOM, and by `native_zoom`, the footage's own resolution. Empty masks give that limit.
    """
    areas_px = [
        cv2.connectedComponentsWithStats(mask.view(np.uint8))[2][1:, cv2.CC_STAT_AREA] for mask in masks
    ]
    areas = np.sort(np.concatenate([*areas_px, [1]])) / masks[0].size
    # A quarter of the foreground belongs to components that are no larger than the typical one.
    typical_area = areas[np.searchsorted(areas.cumsum(), areas.sum() / 4)]
    zoom = min(float(np.sqrt(SMALL_OBJECT_AREA / typical_area)), native_zoom - 0.2, MAX_ZOOM)
    return max(1.0, round(2 * zoom) / 2)


class _PseudoLabelTrainer(StudentTrainer):
    """Trains and validates a student against pseudo-labels. Validation frames without any foreground get no score."""

    def __init__(
        self,
        footage: Footage,
        segmenter: Segmenter,
        view_thumbnails: Thumbnails,
        mapper: Mapper,
        on_progress: Callable[[float], None],
    ) -> None:
        # These callbacks must not refer to `self`: in a reference cycle, the backbone's features would stay in memory
        # until a rare full garbage collection.
        count_steps = _step_counter(len(set(footage.sections)), on_progress)
        labeller = PseudoLabeller(footage, segmenter, mapper, partial(count_steps, LABELLING_COST_STEPS))
        super().__init__(
            lambda frame: np.ascontiguousarray(labeller.image(frame).transpose(2, 0, 1)), count_steps
        )
        self._labeller = labeller
        self._footage = footage
        self._view_thumbnails = view_thumbnails
        self._map = mapper
        views, gains = nearest_views(footage.thumbnails, view_thumbnails)
        differences = gains[:, None] * footage.thumbnails - view_thumbnails[views]
        side = round(differences.shape[1] ** 0.5)
        self._differences = differences * self._roi((side, side)).ravel()
        """Each frame's thumbnail minus that of its view, within the region of interest."""
        self._foreground_areas: list[float] = []
        """The fraction of each training frame that its pseudo-label covers."""

    def start_from(self, earlier: Student, views: Sequence[np.ndarray]) -> None:
        """Takes over an earlier student's weights and zoom. Its backgrounds are updated where the scene has changed."""
        images = earlier.backgrounds.permute(0, 2, 3, 1).contiguous().cpu().numpy()
        earlier_backgrounds = []
        for view in self._view_thumbnails:
            distances = view_distance(earlier.views, view)
            earlier_backgrounds.append(
                images[distances.argmin()] if distances.min() < SAME_VIEW_DISTANCE else None
            )
        self._labeller.set_zoom(earlier.zoom, views, earlier_backgrounds)
        self.student = self._new_student(earlier.zoom, shakes=earlier.shakes)
        self.student.network.load_state_dict(earlier.network.state_dict())

    def train_first(self, candidates: np.ndarray, views: Sequence[np.ndarray], *, is_new: bool) -> None:
        """Trains on novel and on evenly spaced candidates, and then also on those where the student is most uncertain.

        If the student `is_new`, this first chooses its zoom and builds it.
        """
        labeller = self._labeller
        num_frames = min(NUM_TRAINING_FRAMES + 2 * (len(views) - 1), len(candidates) // 2)
        half = max(1, num_frames // 2)
        evenly_spaced = candidates[anchor_positions(len(candidates), half)].tolist()
        frames = list(
            dict.fromkeys([*self.validation_frames, *self._novel_frames(candidates, half), *evenly_spaced])
        )
        if is_new:
            zoom = self._choose_zoom(frames[:: max(1, len(frames) // ZOOM_FRAMES)], views)
        labeller.fit_probe(frames)
        if is_new:
            shakes = len(labeller.shaken_frames) >= MIN_SHAKEN_SHARE * len(frames)
            self.student = self._new_student(zoom, shakes=shakes)

        nothing_moves = np.max(labeller.masks(frames)) < 0.5
        num_composites = 3 * NUM_COMPOSITES if nothing_moves else NUM_COMPOSITES
        for seed, frame in enumerate(frames[-num_composites:]):
            self._add_sample(*_paste_random_shapes(labeller.image(frame), labeller.masks([frame])[0], seed))
        self.train(frames, FIRST_STEPS)
        self.train(self._most_uncertain_frames(candidates), FURTHER_STEPS)
        if not any(self._foreground_areas):  # pasted shapes alone do not calibrate the threshold
            real_samples = self._samples[-len(self.training_frames) :]
            self.student.calibrate([sample[:-1] for sample in real_samples])

    def train(self, frames: Sequence[int], num_steps: int) -> None:
        """Makes pseudo-labels for these frames, adds them to the training set, and trains on all of it."""
        masks = self._labeller.masks(frames)
        self._foreground_areas += [float(np.mean(mask * self._roi(mask.shape) > 0.5)) for mask in masks]
        self.fit(frames, masks, num_steps, self._map)

    def validate(
        self, sections: Mapping[int, np.ndarray], min_frames_per_section: int = 1
    ) -> dict[int, np.ndarray]:
        """Adds novel validation frames from these sections, and scores all validation frames.

        Returns those of the sections, with their frames, in which a score is below RETRAIN_BELOW.
        """
        count = max(min_frames_per_section, math.ceil(MIN_VALIDATION_FRAMES / len(sections)))
        self.validation_frames += [
            frame for frames in sections.values() for frame in self._novel_frames(frames, count)
        ]
        if not self.training_frames:  # an earlier student is validated before any probe has been fitted
            self._labeller.fit_probe(self.validation_frames)
        # Errors that are small beside this camera's usual objects hardly count.
        negligible_area = max(NEGLIGIBLE_AREA, float(np.quantile(self._foreground_areas or [0.0], 0.75)) / 4)
        roi = self._roi(self._labeller.student_px)
        predictions = self.predict(self.validation_frames, self._map)
        labels = self._labeller.masks(self.validation_frames)
        self.scores = {}
        for frame, prediction, label in zip(self.validation_frames, predictions, labels, strict=True):
            student_mask = prediction * roi > 0.5
            teacher_mask = label * roi > 0.5
            if np.mean(student_mask | teacher_mask) > NEGLIGIBLE_AREA:
                self.scores[frame] = agreement(student_mask, teacher_mask, negligible_area)
        return {
            section: frames
            for section, frames in sections.items()
            if min(self.scores_in(frames), default=1.0) < RETRAIN_BELOW
        }

    def result(self, sections: Mapping[int, np.ndarray]) -> TrainingResult:
        """Returns the student with the sections that pass, among which are those in which nothing moves.

        The result is empty if none passes, or if the pseudo-labels cover too much to be trusted.
        """
        by_section = {section: self.scores_in(frames) for section, frames in sections.items()}
        passed = {
            section: scores
            for section, scores in by_section.items()
            if np.mean(scores or [1.0]) >= MIN_AGREEMENT
        }
        if not passed or np.median(self._foreground_areas or [0.0]) > MAX_FOREGROUND_AREA:
            return TrainingResult()
        example_frames = [*self.training_frames, *self.validation_frames][: 2 * NUM_TRAINING_FRAMES]
        features = [self._labeller.features[frame] for frame in example_frames]
        return TrainingResult(
            student=self.student,
            agreements=passed,
            num_training_frames=len(self.training_frames),
            examples=list(zip(features, self.predict(example_frames, self._map), strict=True)),
        )

    def _choose_zoom(self, frames: Sequence[int], views: Sequence[np.ndarray]) -> float:
        """Returns the zoom that suits the objects which move in these frames, and leaves the labeller at that zoom."""

        def moving_objects_at(zoom: float) -> list[np.ndarray]:
            self._labeller.set_zoom(zoom, views)
            return [logits * self._roi(logits.shape) > 1 for logits in self._labeller.motion_logits(frames)]

        zoom = zoom_for(moving_objects_at(1.0), self._labeller.native_zoom)
        if zoom > 1 and not np.any(moving_objects_at(zoom)):  # nothing moves, however small
            zoom = 1.0
            self._labeller.set_zoom(zoom, views)
        return zoom

    def _new_student(self, zoom: float, *, shakes: bool) -> Student:
        """Builds an untrained student with the labeller's current backgrounds."""
        backgrounds = torch.from_numpy(self._labeller.backgrounds).contiguous()
        return Student(backgrounds, torch.tensor([zoom, float(shakes)])).to(self._labeller.device).eval()

    def _novel_frames(self, frames: np.ndarray, count: int) -> list[int]:
        """Picks the unused frames that differ most from the empty scene, the training frames and each other."""
        empty_scene = np.zeros_like(self._differences[:1])
        known = np.concatenate([empty_scene, self._differences[self.training_frames]])
        return most_novel(self._differences, self.unused(frames), known, count)

    def _most_uncertain_frames(self, candidates: np.ndarray) -> list[int]:
        """Picks the unused frames in which the largest share of the student's foreground has a probability near 0.5."""
        frames = self.evenly_spaced_unused(candidates, UNCERTAINTY_CANDIDATES)
        uncertainties = [
            np.minimum(probability, 1 - probability)[probability > 0.2].sum() / (probability.sum() + 100)
            for probability in self.predict(frames, self._map)
        ]
        count = min(NUM_UNCERTAIN_FRAMES, len(frames) // 2)
        return [frames[index] for index in np.argsort(uncertainties)[::-1][:count]]

    def _roi(self, size_px: Sequence[int]) -> Map:
        """Returns the region of interest as a map of this size, which is 1 everywhere if there is no region."""
        if self._footage.roi is None:
            return np.ones(size_px, np.float32)
        return np.asarray(cv2.resize(self._footage.roi, size_px[::-1], interpolation=cv2.INTER_AREA))


def _step_counter(num_sections: int, on_progress: Callable[[float], None]) -> Callable[..., None]:
    """Returns a function that counts work in training steps, and reports the fraction that is done.

    Repeated validations cannot be foreseen, so the last fifth fills ever more slowly and never reaches 1.
    """
    num_labelled = NUM_TRAINING_FRAMES + NUM_UNCERTAIN_FRAMES + MIN_VALIDATION_FRAMES + num_sections
    expected_steps = FIRST_STEPS + FURTHER_STEPS + LABELLING_COST_STEPS * num_labelled
    done = 0.0

    def count_steps(num_steps: int = 1) -> None:
        nonlocal done
        done += num_steps / expected_steps
        on_progress(done if done < 0.8 else 1 - 0.16 / done)

    return count_steps


def _paste_random_shapes(image: Image, mask: Map, seed: int) -> tuple[Frame, Map]:
    """Pastes five textured ellipses into an image and its mask, so that a student also marks unfamiliar objects."""
    random = np.random.default_rng(seed)
    height, width = mask.shape
    for _ in range(5):
        centre = random.uniform(0, (width, height))
        axes = random.uniform(0.03, (0.12, 0.3)) * np.sqrt(mask.size)
        shape = np.zeros(mask.shape, np.uint8)
        cv2.ellipse(shape, (centre.tolist(), axes.tolist(), random.uniform(0, 180)), 1, -1)
        covered_colour = np.array(cv2.mean(image, shape)[:3])
        contrasting_colour = (covered_colour + random.uniform(70, 186) + random.normal(0, 15, 3)) % 256
        texture = np.roll(image, random.integers(0, mask.shape), (0, 1)) / 2
        filling = (texture - cv2.mean(texture, shape)[:3] + contrasting_colour).clip(0, 255).astype(np.uint8)
        image = np.where(shape[..., None], filling, image)
        mask = np.maximum(mask, shape)
    return np.ascontiguousarray(image.transpose(2, 0, 1)), mask
