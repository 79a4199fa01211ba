"""In a composite, the objects lie where their labels say."""

import cv2
import numpy as np

from gwm_model.detector.augmentation import composite, scaled_composite
from gwm_model.detector.labels.components import label_components
from gwm_model.detector.labels.frames import LabelledFrame
from gwm_model.postprocessing.components import iou
from tests.gwm_model.detector.test_decoding import COLOURS, scene


def test_the_boxes_of_scaled_composites_stay_around_their_objects() -> None:
    objects = scene((400, 300, 90, 50))
    frame = LabelledFrame(COLOURS[objects], objects, scale=0.3)
    frame = frame._replace(boxes=frame.all_boxes())
    for seed in range(12):
        made = scaled_composite(frame, [frame.cutouts([1], 1)], 1, (140, 196), np.random.default_rng(seed))
        for number, visible in made._replace(boxes=None).all_boxes().items():
            assert ((visible - made.boxes[number]) * [1, 1, -1, -1] > -6).all()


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
