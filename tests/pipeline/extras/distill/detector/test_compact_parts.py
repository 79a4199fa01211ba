"""The compact detector's parts fit together: targets decode to their labels, at every scale and on every device."""

from copy import deepcopy
from dataclasses import replace
from unittest import mock

import cv2
import numpy as np
import pytest
import torch

from gwm.extras.distill.detector import predictor as compact_predictor
from gwm.extras.distill.detector.boxes import (
    CLASS_INDEX,
    DISTANCES,
    MASK_MAPS,
    SCORE,
    as_maps,
    torchvision_nms,
)
from gwm.extras.distill.detector.calibration import choose_threshold
from gwm.extras.distill.detector.fusion import fuse_objects
from gwm.extras.distill.detector.labels import WITH_EXAMPLES, pseudo_labelled, rule_without_examples
from gwm.extras.distill.detector.loss import Batch
from gwm.extras.distill.detector.masks import CompactOutput
from gwm.extras.distill.detector.model import CompactDetector
from gwm.extras.distill.detector.network import Cells, CompactNetwork
from gwm.extras.distill.detector.pieces import PIECE_PX, pieces_of, resized
from gwm.extras.distill.detector.predictor import CompactPredictor
from gwm.extras.distill.detector.recipes import RESNET
from gwm.extras.distill.detector.sampling import CropSampler, PieceEntry
from gwm.extras.distill.detector.scale import Pyramid, choose_pyramid
from gwm.extras.distill.detector.training import make_optimizer, train_step
from gwm.extras.distill.detector.workers import share_batch_norm
from gwm_model.detector.interface import DecodingRequest
from gwm_model.detector.labels.image import UNKNOWN_CLASS, LabelledImage
from gwm_model.detector.metrics import ImageComparison
from gwm_model.detector.objects import Category, Instance
from gwm_model.postprocessing.components import iou
from tests.helpers.pretended_gpu import pretended_gpu

CLASSES = (Category(3, "cell"), Category(7, "platelet"))


def discs(side_px: int, *circles: tuple[int, int, int, int]) -> LabelledImage:
    """Draws white discs, each given by its x, y, radius and class."""
    objects = np.zeros((side_px, side_px), np.uint16)
    for number, (x, y, radius, _) in enumerate(circles, 1):
        cv2.circle(objects, (x, y), radius, number, cv2.FILLED)
    return LabelledImage(
        image=np.repeat(np.uint8(255) * (objects[..., None] > 0), 3, 2),
        objects=objects,
        boxes=np.array(
            [(x - radius, y - radius, x + radius + 1, y + radius + 1) for x, y, radius, _ in circles], float
        ),
        classes=np.array([circle[3] for circle in circles]),
        certainties=np.ones(len(circles)),
        ignored=np.zeros((0, 4)),
    )


def perfect_output(labelled: LabelledImage, pyramid: Pyramid) -> CompactOutput:
    """The output of a network that has learned its targets. It gives the second class the lower score."""
    levels = []
    for level, piece in enumerate(pieces_of(labelled, pyramid)):
        side_px = pyramid.side_px // 3**level
        batch = Batch.of([resized(piece.labelled, side_px, side_px)])
        scores = torch.where(batch.box_weights > 0, 2.0 - 2 * batch.classes, -9)
        class_logits = torch.stack([1 - batch.classes, batch.classes], 2).float()
        values = batch.distances, scores, batch.masks - 0.5, batch.offsets, class_logits
        maps = [tensor.reshape(1, side_px // 4, side_px // 4, -1).permute(0, 3, 1, 2) for tensor in values]
        levels.append(as_maps(Cells(*maps, torch.zeros(1, 1)))[0].numpy())
    return CompactOutput(
        levels=levels,
        input_px=(pyramid.side_px, pyramid.side_px),
        pyramid=pyramid,
        threshold=0.3,
        classes=CLASSES,
        embedding=np.zeros(1),
        is_unfamiliar=False,
    )


@pytest.mark.parametrize(
    "circles",
    [
        pytest.param([(200, 200, 60, 0), (290, 230, 50, 0)], id="touching"),
        pytest.param([(200, 200, 110, 0), (230, 190, 24, 1)], id="nested"),
        pytest.param([(400, 400, 330, 0), (40, 40, 16, 0), (110, 670, 50, 1)], id="very different sizes"),
    ],
)
def test_targets_decode_to_their_boxes_masks_and_classes(circles: list[tuple[int, int, int, int]]) -> None:
    labelled = discs(768, *circles)
    found = perfect_output(labelled, Pyramid(side_px=384, num_levels=2)).decode(
        DecodingRequest(size_px=(768, 768))
    )
    by_box = {instance.box: instance for instance in found}
    assert len(found) == len(circles)
    for index, box in enumerate(labelled.boxes):
        instance = by_box[tuple(box)]
        assert instance.category == CLASSES[labelled.classes[index]]
        assert iou(instance.whole_mask((768, 768)), labelled.objects == index + 1) > 0.7
    assert sum(instance.whole_mask((768, 768)).astype(int) for instance in found).max() == 1


def test_min_confidence_changes_no_mask_and_a_region_confines_the_objects() -> None:
    output = perfect_output(discs(128, (40, 60, 24, 0), (76, 60, 20, 1)), Pyramid(side_px=128))
    request = DecodingRequest(size_px=(128, 128))
    first, _ = output.decode(request)
    (alone,) = output.decode(replace(request, min_confidence=0.7))
    assert np.array_equal(alone.mask, first.mask)
    (confined,) = output.decode(replace(request, within=np.indices((128, 128))[1] < 50))
    assert confined.place[1].stop == 50


@pytest.mark.parametrize("size_px", [(48, 48), (300, 700)])
def test_every_box_gets_pixels_of_its_own_even_without_foreground(size_px: tuple[int, int]) -> None:
    output = perfect_output(discs(128, (60, 60, 50, 0), (70, 60, 10, 1)), Pyramid(side_px=128))
    logits = output.levels[0][MASK_MAPS][0]
    for background in (logits[12:18, 14:21], logits):
        background[:] = -1
        large, small = (each.whole_mask(size_px) for each in output.decode(DecodingRequest(size_px=size_px)))
        assert large.sum() > small.sum() > 0
        assert not (large & small).any()


def test_a_detector_finds_the_boxes_of_torchvision_and_keeps_the_masks_of_a_crowd_apart() -> None:
    maps = np.random.default_rng(0).normal(size=(9, 32, 32)).astype(np.float32)
    maps[SCORE] = np.random.default_rng(1).uniform(size=(32, 32)) ** 20
    maps[CLASS_INDEX] = 0
    maps[DISTANCES] = 8 + 3 * abs(maps[DISTANCES])
    output = replace(perfect_output(discs(128, (60, 60, 9, 0)), Pyramid(side_px=128)), levels=[maps])
    request = DecodingRequest(size_px=(200, 200))
    found = output.decode(request)
    assert len(found) > 30
    with mock.patch("gwm.extras.distill.detector.masks.opencv_nms", torchvision_nms):
        assert [each.box for each in found] == [each.box for each in output.decode(request)]
    with_doubtful = output.decode(replace(request, min_confidence=0.05))
    assert sum(each.whole_mask((200, 200)).astype(int) for each in with_doubtful).max() == 1
    for alone, among_more in zip(found, with_doubtful, strict=False):
        assert np.array_equal(alone.mask, among_more.mask)


def test_the_pyramid_shows_small_objects_large_enough_and_large_ones_whole() -> None:
    def pyramid_for(*sizes_px: int) -> Pyramid:
        return choose_pyramid(np.array([(0, 0, size, size) for size in sizes_px]) / 2000, 2000)

    assert pyramid_for(64, 64, 64) == Pyramid(side_px=1000)
    assert pyramid_for(6, 6, 6) == Pyramid(side_px=4000)
    assert pyramid_for(12, 12, 64, 1200, 1200) == Pyramid(side_px=2000, num_levels=3)


def test_crops_of_a_large_image_keep_their_labels_and_show_a_rare_class_as_often() -> None:
    common = [(100 + 300 * column, 100 + 300 * row, 14, 0) for row in range(5) for column in range(5)]
    labelled = discs(1700, *common, (1600, 1600, 14, 1))
    pieces = {str(number): piece for number, piece in enumerate(pieces_of(labelled, Pyramid(side_px=1700)))}
    assert max(max(piece.labelled.size_px) for piece in pieces.values()) <= PIECE_PX
    sampler = CropSampler([], [PieceEntry.of(*item) for item in pieces.items()], pieces.__getitem__, 128)
    crops = [sampler.crop([seed]) for seed in range(200)]
    classes = np.concatenate([crop.classes for crop in crops])
    assert 0.35 < classes[classes != UNKNOWN_CLASS].mean() < 0.6
    for crop in crops:
        for number, box in enumerate(crop.boxes, 1):
            points = np.argwhere(crop.objects == number)[:, ::-1]
            assert ((points >= box[:2] - 1) & (points <= box[2:])).all()
            assert np.median(crop.image[crop.objects == number]) > 150


def square(left: int, confidence: float, side_px: int = 20) -> Instance:
    return Instance(np.ones((side_px, side_px), bool), left, 0, confidence)


def test_doubtful_objects_are_ignored_without_examples_and_teach_a_low_score_with_them() -> None:
    found = [square(0, 0.9), square(30, 0.16), square(60, 0.05)]
    image = np.zeros((100, 100, 3), np.uint8)
    without = pseudo_labelled(image, found, rule_without_examples([0.9]))
    assert (without.boxes[:, 0].tolist(), without.ignored[:, 0].tolist()) == ([0], [30])
    with_examples = pseudo_labelled(image, found, WITH_EXAMPLES)
    assert with_examples.certainties == pytest.approx([0.2, 1])
    assert not len(with_examples.ignored)


def test_the_same_confidence_is_a_label_only_if_the_teacher_is_rarely_surer() -> None:
    image = np.zeros((64, 64, 3), np.uint8)
    unsure = pseudo_labelled(image, [square(0, 0.24)], rule_without_examples([0.1, 0.1, 0.24, 0.3, 0.4]))
    sure = pseudo_labelled(image, [square(0, 0.24)], rule_without_examples([0.24, 0.7, 0.8]))
    assert unsure.certainties == pytest.approx([0.8])
    assert (len(sure.boxes), len(sure.ignored)) == (0, 1)


def with_doubtful_duplicate() -> LabelledImage:
    found = [square(0, 0.9, 40), square(4, 0.15, 30)]
    return pseudo_labelled(np.zeros((64, 64, 3), np.uint8), found, WITH_EXAMPLES)


def test_a_doubtful_duplicate_takes_no_pixels_of_a_certain_object() -> None:
    labelled = with_doubtful_duplicate()
    assert (labelled.certainties[labelled.objects[:40, :40] - 1] == 1).all()


@pytest.mark.xfail(strict=True, reason="an object's cells give way to any box within it, however doubtful")
def test_a_doubtful_duplicate_does_not_take_the_centre_of_a_certain_object() -> None:
    labelled = with_doubtful_duplicate()
    assert (Batch.of([labelled]).certainties.view(16, 16)[4:6, 4:6] == 1).all()


def test_a_large_object_weighs_no_more_in_the_scores_loss_than_a_small_one() -> None:
    batch = Batch.of([discs(128, (64, 64, radius, 0)) for radius in (16, 60)])
    small, large = (batch.score_weights * (batch.box_weights > 0)).sum(1).tolist()
    assert large == pytest.approx(small)


def test_fusion_averages_each_pair_once_and_doubts_what_only_one_model_finds() -> None:
    of_teacher = [square(2, 0.3), square(0, 0.6), square(50, 0.6)]
    fused = fuse_objects(of_teacher, [square(1, 0.6), square(100, 0.9)])
    assert [instance.box.left for instance in fused] == pytest.approx([1 / 3, 50, 2, 100])
    assert [instance.confidence for instance in fused] == pytest.approx([0.6, 0.4, 0.2, 0.3])
    assert len(fuse_objects(of_teacher, [])) == len(fuse_objects([], of_teacher)) == 3


def test_the_threshold_lies_between_those_for_the_teachers_count_and_the_examples() -> None:
    def one_object_and(*scores: float) -> list[ImageComparison]:
        found = [Instance(np.ones((9, 9), bool), 0, 0, score) for score in scores]
        return [ImageComparison.of_boxes((9, 9), np.array([[0.0, 0, 9, 9]]), np.zeros((0, 4)), found)]

    assert choose_threshold(one_object_and(0.5, 0.3), []) == 0.4
    assert choose_threshold(one_object_and(0.5, 0.3), one_object_and(0.9, 0.3)) == 0.5


@pytest.fixture
def detector() -> CompactDetector:
    network = CompactNetwork(len(CLASSES), recipe=RESNET)
    for module in network.modules():
        if isinstance(module, torch.nn.BatchNorm2d):  # timm starts with residual branches that add nothing
            module.weight.data.uniform_(0.5, 1.5)
            module.running_mean.normal_(0, 0.1)
    return CompactDetector(network=network.eval(), pyramid=Pyramid(side_px=64, num_levels=2), classes=CLASSES)


def test_windows_and_fused_layers_change_no_output(
    detector: CompactDetector, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compact_predictor, "WINDOW_PX", 192)
    finder = replace(CompactPredictor.of(detector), precision="float32")
    for shape in ((32, 624, 3), (624, 32, 3)):
        image = np.random.default_rng(0).integers(256, size=shape, dtype=np.uint8)
        with torch.no_grad():
            whole = as_maps(detector.network(torch.from_numpy(image).permute(2, 0, 1)[None]))[0]
        assert np.allclose(finder.raw_objects([image])[0].levels[0][2:], whole[2:], atol=1e-3, rtol=1e-4)


@pytest.mark.variant
def test_on_a_gpu_images_of_similar_shapes_share_a_batch(detector: CompactDetector) -> None:
    batch_sizes: list[int] = []
    with pretended_gpu() as waits:
        finder = replace(CompactPredictor.of(detector, "cuda"), batch_size=64, precision="float32")
        finder.network.register_forward_pre_hook(lambda _, given: batch_sizes.append(len(given[0])))
        images = [finder.downscaler(np.zeros((300 + more, 400, 3), np.uint8)) for more in range(-12, 0)]
        waits.clear()
        assert len(finder.predict(images)) == 12
    assert batch_sizes == [12, 12]  # one for each level
    assert waits.total() <= 5


@pytest.mark.variant
def test_by_default_a_gpu_computes_the_maps_of_a_cpu(detector: CompactDetector) -> None:
    image = np.random.default_rng(0).integers(0, 255, (64, 64, 3), np.uint8)
    (expected,) = CompactPredictor.of(detector).raw_objects([image])
    with pretended_gpu():
        (output,) = CompactPredictor.of(detector, "cuda").raw_objects([image])
    assert output.levels[0] == pytest.approx(expected.levels[0], abs=1e-4)


@pytest.mark.variant
def test_several_gpus_get_torchs_own_batch_normalisation(detector: CompactDetector) -> None:
    names = [*detector.network.state_dict()]
    with pretended_gpu():
        network = deepcopy(detector.network).to("cuda")
        share_batch_norm(network)
    kinds = {type(layer) for layer in network.modules() if hasattr(layer, "running_mean")}
    assert kinds == {torch.nn.SyncBatchNorm}
    assert [*network.state_dict()] == names


def test_a_step_on_a_gpu_has_the_loss_of_a_cpu_and_waits_once() -> None:
    untrained = CompactNetwork(len(CLASSES))
    batch = Batch.of([discs(64, (30, 30, 12, 0)), discs(64, (20, 40, 9, 1))])
    on_cpu = deepcopy(untrained).train()
    expected = train_step(on_cpu, make_optimizer(on_cpu), batch, 0, 10)
    with pretended_gpu() as waits:
        network = untrained.to("cuda").train()
        optimizer = make_optimizer(network)
        waits.clear()
        values = train_step(network, optimizer, batch, 0, 10)
    assert values["loss"] == pytest.approx(expected["loss"], rel=0.03)
    assert waits.total() == 1
