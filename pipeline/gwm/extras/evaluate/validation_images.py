"""Scores a trained model beside the built-in one on the `validation` images of `gwm train`, which have true masks."""

from dataclasses import dataclass
from statistics import mean
from typing import Any

from gwm.common.console import Progress
from gwm.common.errors import GwmError, UnitError, as_gwm_error
from gwm.config import DecodeLimits
from gwm.extras.evaluate.layouts import AUTO, read_layout
from gwm.extras.evaluate.metrics import jaccard
from gwm.formats.comparison import suggested_threshold
from gwm.formats.mask_files import read_truth
from gwm.formats.model import builtin_segmenter
from gwm.masks.load_chunk import load_stills
from gwm.media.frames import FrameList
from gwm_model import ObjectFinder, Segmenter
from gwm_model.images import anchor_positions

MAX_IMAGES, AT_ONCE = 200, 8
"""The driver scores at most the first number of images, on its CPUs."""


@dataclass(frozen=True, slots=True)
class ValidationImages:
    """The URLs of images with those of their true masks, and the built-in model."""

    pairs: list[tuple[str, str]]
    builtin: Segmenter

    @staticmethod
    def open(data: str) -> "ValidationImages":
        """Finds the images, so that a wrong path is refused before training."""
        try:
            sequences = read_layout(AUTO, data).sequences
        except GwmError as error:
            raise GwmError(f"validation={data} cannot be used: {error}") from error
        pairs = [(each.frame_urls[at], url) for each in sequences for at, url in each.annotation_urls.items()]
        return ValidationImages(
            [pairs[at] for at in anchor_positions(len(pairs), MAX_IMAGES)], builtin_segmenter()
        )

    def score(self, trained: Segmenter) -> dict[str, Any]:
        """The summary's `validation`: the mean J of both models, with the postprocessing of `gwm segment`."""
        finders = {
            "builtin": ObjectFinder(segmenter=self.builtin),
            "trained": ObjectFinder(segmenter=trained),
        }
        j: dict[str, list[float]] = {name: [] for name in finders}
        limits, object_scores = DecodeLimits(), []
        with (
            Progress("validation", unit="images", total=len(self.pairs)) as progress,
            as_gwm_error(UnitError, "The model is written, but a validation image cannot be read"),
        ):
            for start in range(0, len(self.pairs), AT_ONCE):
                images, truth_urls = zip(*self.pairs[start : start + AT_ONCE], strict=True)
                loaded = load_stills(FrameList(kind="files", urls=images), limits)
                if error := next(filter(None, loaded.errors), None):
                    raise UnitError(error)
                truths = [read_truth(url, limits) for url in truth_urls]
                for name, finder in finders.items():
                    found = finder.segment(loaded.pictures, [truth.shape for truth, _ in truths])
                    for each, (truth, void) in zip(found, truths, strict=True):
                        j[name].append(jaccard(each.mask & ~void, truth))
                        object_scores += [each.object_score] if truth.any() else []
                progress.advance(len(images))
        means = {name: round(mean(values), 4) for name, values in j.items()}
        return {**means, "images": len(self.pairs), "min_object_score": suggested_threshold(object_scores)}
