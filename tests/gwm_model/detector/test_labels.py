"""Labels are compared only where that is possible, and objects at rest are not learned as background."""

import pytest
import torch

from gwm.formats.instance_record import InstanceRecord
from gwm.training.instance_labels import prefers_sam
from gwm_model.detector.labels.sam import Agreement, agreement
from gwm_model.detector.loss import cell_targets
from gwm_model.detector.training import HeadSample, ignore_lookalikes
from tests.helpers.squares import crop_of, squares


def test_no_agreement_is_stated_for_components_that_are_too_small_to_compare() -> None:
    compared = agreement(crop_of(squares((5, 5, 8), (50, 50, 8))), squares())
    record = InstanceRecord.of_comparison(*compared)
    assert not prefers_sam(compared)
    assert record.summary()["agreement"] is None
    assert "In 100 % of the moving area, the components are too small" in record.choice()
    assert "match one of SAM" not in record.choice()


def test_a_component_that_holds_several_objects_speaks_for_sam() -> None:
    objects = squares((0, 0, 20), (20, 0, 20), (40, 0, 20), (10, 60, 20), (80, 80, 10))
    compared = agreement(crop_of(objects), objects)
    assert compared == pytest.approx((0.04, 0.12, 0.01, 5, 3))
    assert prefers_sam(compared)
    assert InstanceRecord.of_comparison(*compared).agreement == 0.25


def test_small_components_speak_for_components_only_where_they_prevail() -> None:
    assert prefers_sam(Agreement(matching=0.43, differing=0.27, too_small=0.3))  # people from a drone
    assert not prefers_sam(Agreement(matching=0.04, differing=0.1, too_small=0.86))  # sperm


@pytest.mark.parametrize(("step", "is_sam_better"), [(8, True), (12, False)], ids=["touching", "apart"])
def test_a_few_near_objects_do_not_outweigh_many_far_ones(step: int, is_sam_better: bool) -> None:
    objects = squares((0, 30, 60), *((step * number, 0, 8) for number in range(6)))
    compared = agreement(crop_of(objects), objects)
    assert compared.differing < compared.matching / 5
    assert prefers_sam(compared) == is_sam_better
    assert (
        "86 % of these objects share" in InstanceRecord.of_comparison(*compared).choice()
    ) == is_sam_better


def test_background_that_looks_like_the_objects_is_left_out_of_the_loss() -> None:
    features = torch.zeros(4, 10, 10)
    features[0, 1:5, 1:5] = 3.0  # a labelled object
    features[0, 7:9, 7:9] = 3.0  # its like, at rest
    features[1, 7:9, 1:3] = 3.0  # something else
    sample = HeadSample.of(features, cell_targets(squares((10, 10, 40)), (20, 20)))
    ignore_lookalikes([sample], lambda moments: moments)
    valid = sample.targets.valid
    assert not valid[15:17, 15:17].any()
    assert valid[:12].all()
    assert valid[:, :12].all()
