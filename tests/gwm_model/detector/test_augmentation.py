"""In a composite, the objects lie where their labels say."""

import cv2
import numpy as np

from gwm_model.detector.augmentation import composite, scaled_composite
from gwm_model.detector.labels.components import label_components
from gwm_model.detector.labels.cutouts import cut_out
from gwm_model.detector.labels.image import IGNORED, LabelledImage, places_of, visible_boxes
from gwm_model.postprocessing.boxes import size
from gwm_model.postprocessing.components import iou
from tests.helpers.ellipses import COLOURS, scene


def test_the_boxes_of_scaled_composites_stay_around_their_objects() -> None:
    objects = scene((400, 300, 90, 50))
    frame = LabelledImage.of_masks(COLOURS[objects], objects, scale=0.3)
    cutouts = [cut_out(frame, [0], 1)]
    for seed in range(12):
        made = scaled_composite(frame, frame.boxes, cutouts, 1, (140, 196), np.random.default_rng(seed))
        visible = visible_boxes(made.objects)
        for number in places_of(made.objects):
            assert ((visible[number - 1] - made.boxes[number - 1]) * [1, 1, -1, -1] > -6).all()


def test_only_close_ups_show_an_object_several_times_as_large() -> None:
    objects = scene((400, 300, 90, 50))
    frame = LabelledImage.of_masks(COLOURS[objects], objects, scale=0.3)
    usual_px = 0.3 * size(frame.boxes[0])

    def largest_zoom(*, with_close_ups: bool) -> float:
        randoms = map(np.random.default_rng, range(100))
        made = (
            scaled_composite(frame, frame.boxes, [], 1, (140, 140), random, with_close_ups=with_close_ups)
            for random in randoms
        )
        return max(size(each.boxes[0]) for each in made) / usual_px

    assert largest_zoom(with_close_ups=False) < 2 < 3 < largest_zoom(with_close_ups=True)


def test_unused_numbers_have_empty_boxes_and_ignored_pixels_stay_ignored() -> None:
    objects = np.array([[1, 0, 3, 3, IGNORED]], np.int32)
    labelled = LabelledImage.of_masks(np.zeros((1, 5, 3), np.uint8), objects)
    assert labelled.boxes.tolist() == [[0, 0, 1, 1], [0, 0, 0, 0], [2, 0, 4, 1]]
    assert labelled.used_boxes().tolist() == [[0, 0, 1, 1], [2, 0, 4, 1]]
    last = labelled.only(np.array([False, False, True])).mirrored()
    assert last.objects.tolist() == [[IGNORED, 1, 1, 0, 0]]
    assert last.boxes.tolist() == [[1, 0, 3, 1]]


def test_composites_have_touching_objects_that_lie_where_their_labels_say() -> None:
    objects = cv2.resize(scene((400, 300, 90, 70)), (224, 126), interpolation=cv2.INTER_NEAREST)
    frame, cutouts = label_components(COLOURS[objects], (100 * objects[::2, ::2]).astype(np.int8))
    ious = []
    num_touching = 0
    for seed in range(20):
        made = composite([frame], [cutouts], np.random.default_rng(seed))
        is_red = made.image[..., 0] > 1.5 * made.image[..., 1]
        ious.append(iou(is_red, made.objects > 0))
        num_components, _ = cv2.connectedComponents((made.objects > 0).view(np.uint8))
        num_touching += len(np.unique(made.objects)) > num_components
    assert np.mean(ious) > 0.85
    assert num_touching > 10
    assert np.array_equal(frame.image, COLOURS[objects])
