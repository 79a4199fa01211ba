"""Asks SAM 2 whether a detector's objects hold several things each, and warns if they often do.

Motion cannot tell: it merges neighbours as a teacher does that has learned from its components.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from gwm.common.console import inform
from gwm.extras.distill.detector.predictor import CompactPredictor
from gwm.extras.distill.detector.separation import Separation, separation_in
from gwm.extras.distill.plan import DistillPlan
from gwm.extras.distill.teacher import LabelledSample
from gwm.formats.instance_record import read_instance_record
from gwm_model.config import MIN_CONFIDENCE
from gwm_model.images import anchor_positions
from gwm_model.postprocessing.sam import QUICK_SIDE_PX, Sam, load_sam

NUM_IMAGES = 8
"""SAM looks at one crop in each of so many held-out images."""
MIN_OBJECTS = 16
"""A share of fewer objects is no evidence."""
MAX_MERGED_SHARE = 0.3
WITH_EXAMPLES = "draw boxes on three images, and distill anew with examples="


class SeparationCheck(NamedTuple):
    """The summary's `separation_check`."""

    objects: int
    """The number of objects that SAM outlines."""
    merged_share: float
    """The share of these that lie in one of the detector's together with another."""

    @staticmethod
    def of(summary: Mapping[str, Any]) -> "SeparationCheck | None":
        """Returns the check in a distillation's record or summary, if it has one."""
        return SeparationCheck(**values) if (values := summary.get("separation_check")) else None


def sam_for_check(plan: DistillPlan, sample: LabelledSample) -> Sam | None:
    """Loads SAM on the driver, so that no worker downloads it; None with examples, or with too few objects."""
    if not plan.uses_motion:
        return None
    held_out = sample.held_out
    objects = (each for row in sample.rows() if row.source in held_out for each in sample.objects_of(row))
    if sum(each.confidence >= MIN_CONFIDENCE for each in objects) < MIN_OBJECTS:
        return None
    try:
        return load_sam("cpu", QUICK_SIDE_PX)
    except ValueError as error:
        inform(f"gwm: the detector is not checked for merged objects, because SAM 2 cannot be used. {error}")
        return None


def check_separation(finder: CompactPredictor, sam: Sam, sample: LabelledSample) -> SeparationCheck | None:
    """Checks a calibrated detector. Returns None if SAM outlines nothing."""
    held_out = sorted(sample.held_out & {row.source for row in sample.rows()})
    of_images = [Separation()]
    for position in anchor_positions(len(held_out), NUM_IMAGES):
        image = sample.image(held_out[position])
        of_images.append(separation_in(image, finder.objects_in(image), sam, np.random.default_rng(position)))
    total = Separation(*map(sum, zip(*of_images, strict=True)))
    if not total.objects:
        return None
    return SeparationCheck(total.objects, round(total.merged / total.objects, 4))


def separation_warning(check: SeparationCheck | None, teacher: str) -> str:
    """Returns a warning if many of SAM's objects share one of the detector's with another."""
    if check is None or check.objects < MIN_OBJECTS or check.merged_share <= MAX_MERGED_SHARE:
        return ""
    of_teacher = read_instance_record(teacher)
    advice = WITH_EXAMPLES
    if of_teacher is None or of_teacher.labels != "sam2":
        advice = (
            "run gwm prepare, then gwm train with instance_labels=sam2, and distill anew with that model=. Or "
            f"{WITH_EXAMPLES}"
        )
    return (
        f"The detector often takes several objects for one, and so counts too few: {100 * check.merged_share:.0f} % "
        f"of those that SAM 2 outlines in held-out images share a box with another. If the report confirms that, "
        f"{advice}."
    )
