"""Passes what motion has shown on to the sample's still images, through a co-teacher that learns the corrected frames.

The co-teacher marks the unfamiliar background of other scenes, so it relabels only images that resemble its frames.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace

import numpy as np

from gwm.common.console import counted, inform
from gwm.common.torch_setup import set_up_torch
from gwm.config import TrainConfig
from gwm.engine.run import Run
from gwm.engine.stage import Stage
from gwm.engine.workload import Workload
from gwm.extras.distill.corrections import CorrectedImage, read_corrections, write_corrections
from gwm.extras.distill.detector.labels import LOWEST_LABEL_CONFIDENCE
from gwm.extras.distill.detector.model import CompactDetector
from gwm.extras.distill.detector.motion.labels import relabelled
from gwm.extras.distill.detector.network import CompactNetwork
from gwm.extras.distill.detector.predictor import CompactPredictor
from gwm.extras.distill.models import detector_of
from gwm.extras.distill.references import input_of
from gwm.extras.distill.teacher import LabelledSample
from gwm.extras.distill.training import train_co_teacher, with_usual_steps
from gwm.extras.distill.training_set import pyramid_for
from gwm.formats.model import Model
from gwm.io import storage
from gwm_model.detector.calibration import calibrated_threshold
from gwm_model.detector.metrics import ImageComparison
from gwm_model.images import anchor_positions

RESEMBLING_DISTANCE = 0.015
"""An image within this cosine distance of a frame shows its scene. Another camera is usually beyond 0.05."""
MAX_COMPARED_FRAMES = 256
CALIBRATION_FRAMES = 16


class FindResembling(Stage[Sequence[str], Sequence[str]]):
    """The stage that compares images with the corrected frames. The embedding is frozen, and so needs no training."""

    has_network = True

    def __init__(self, sample: LabelledSample, untrained: CompactDetector) -> None:
        self._sample = sample
        self._untrained = untrained

    def load(self, device: str, num_threads: int) -> None:
        """Loads the network."""
        set_up_torch(num_threads, device)
        self._finder = CompactPredictor.of(self._untrained, device)

    def work(self, unit: Sequence[str]) -> Iterator[Sequence[str]]:
        """Yields the names of those images that resemble a frame."""
        frames = sorted(self._sample.corrections)
        positions = anchor_positions(len(frames), MAX_COMPARED_FRAMES)
        scenes = np.stack([self._embedding(frames[position]) for position in positions])
        yield tuple(name for name in unit if 1 - (scenes @ self._embedding(name)).max() < RESEMBLING_DISTANCE)

    def _embedding(self, name: str) -> np.ndarray:
        (output,) = self._finder.raw_objects([self._finder.downscaler(self._sample.image(name))])
        return output.embedding


class RelabelStills(Stage[str, dict[str, CorrectedImage]]):
    """The stage in which the co-teacher corrects the teacher's objects, in some images of a shard."""

    has_network = True

    def __init__(self, sample: LabelledSample, names: Collection[str], co_teacher: Model) -> None:
        self._sample = sample
        self._names = frozenset(names)
        self._co_teacher = co_teacher

    def load(self, device: str, num_threads: int) -> None:
        """Loads the co-teacher, and calibrates it on corrected frames. That gives each worker the same threshold."""
        set_up_torch(num_threads, device)
        co_teacher = detector_of(self._co_teacher)
        finder = CompactPredictor.of(co_teacher, device)
        frames = sorted(self._sample.corrections)
        positions = anchor_positions(len(frames), CALIBRATION_FRAMES)
        threshold = calibrated_threshold([self._compared(finder, frames[position]) for position in positions])
        self._finder = replace(finder, detector=replace(co_teacher, threshold=threshold))

    def _compared(self, finder: CompactPredictor, name: str) -> ImageComparison:
        image = self._sample.image(name)
        boxes = np.array(self._sample.corrections[name].confident_boxes(), float).reshape(-1, 4)
        found = finder.objects_in(image, LOWEST_LABEL_CONFIDENCE)
        return ImageComparison.of_boxes(image.shape[:2], boxes, np.zeros((0, 4)), found)

    def work(self, unit: str) -> Iterator[dict[str, CorrectedImage]]:
        """Yields the new labels by the names of the images."""
        corrections = {}
        for row in (row for row in self._sample.rows(unit) if row.source in self._names):
            found = self._finder.objects_in(self._sample.image(row.source), LOWEST_LABEL_CONFIDENCE)
            correction = relabelled(self._sample.objects_of(row), found)
            corrections[row.source] = CorrectedImage.of(correction, row.size_px)
        yield corrections


def relabel_stills(
    run: Run, config: TrainConfig, network: CompactNetwork, sample: LabelledSample
) -> LabelledSample:
    """Returns the sample with new labels for the stills that resemble its corrected frames, or an earlier run's.

    The frames of videos that were too many to be watched count as stills.
    """
    url = storage.join(config.output, "corrections", "stills.json")
    if not storage.exists(url):
        write_corrections(url, _new_labels(run, config, network, sample))
    return replace(sample, corrections={**sample.corrections, **read_corrections(url)})


def _new_labels(
    run: Run, config: TrainConfig, network: CompactNetwork, sample: LabelledSample
) -> dict[str, CorrectedImage]:
    stills = tuple(name for name in sorted(sample.titles) if input_of(name) not in sample.references)
    frames = replace(sample, titles={name: sample.titles[name] for name in sample.corrections})
    trained_on = frames.titles.keys() - frames.held_out
    if not stills or not any(frames.corrections[name].confident_boxes() for name in trained_on):
        return {}
    untrained = CompactDetector(network=network, pyramid=pyramid_for(frames))
    workload = Workload.of_images(len(stills))
    resembling = run.executor(workload).run_single(FindResembling(sample, untrained), stills)
    if not resembling:
        return {}
    inform(
        f"gwm: training a co-teacher on the corrected frames, which then relabels {counted(len(resembling), 'image')} "
        "of the same scenes."
    )
    co_teacher = train_co_teacher(run, with_usual_steps(config, untrained, sample), untrained, frames)
    corrections: dict[str, CorrectedImage] = {}
    with run.start(run.job, workload, unit="shards", total=len(sample.shards), is_last=False) as running:
        for of_shard in running.executor.run([RelabelStills(sample, resembling, co_teacher)], sample.shards):
            corrections |= of_shard
            running.progress.advance()
    return corrections
