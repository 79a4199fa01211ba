import numpy as np
import pytest

from gwm.extras.recordings.algorithms.tracks.singles import survey_masks


@pytest.mark.parametrize(("gaps", "area"), [([2] * 4, 400), ([*range(2, 30, 3)], 200)])
def test_halves_are_single_objects_only_if_they_move_apart(gaps, area):
    masks = np.zeros((20 + len(gaps), 80, 20), bool)
    for mask, gap in zip(masks, [0] * 20 + gaps, strict=True):
        mask[:20, :10] = mask[20 + gap : 40 + gap, :10] = True
    survey = survey_masks(enumerate(masks))
    assert survey.crowd_share
    assert {single.area for single in survey.singles} == {area}


@pytest.mark.parametrize(("step_px", "are_fragments"), [(2, True), (0, False)])
@pytest.mark.parametrize("fps", [25, 50, 125])
def test_parts_that_exchange_area_are_fragments_however_brief_the_whole(step_px, are_fragments, fps):
    masks = np.ones((9, 40, 10), bool)
    for number, mask in enumerate(masks[3:]):
        mask[15 + step_px * number] = False
    survey = survey_masks(enumerate(masks.repeat(fps // 25, 0)), fps=fps)
    assert {single.area == 400 for single in survey.singles} == {are_fragments}
