"""The light network gives the same results in windows and in every runtime, and its recipe keeps classes apart."""

import json
import pickle
import sys
from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np
import onnx
import pytest
import torch

from gwm.extras.distill.detector import onnx_network
from gwm.extras.distill.detector import predictor as compact_predictor
from gwm.extras.distill.detector.augmentation import randomly_mirrored
from gwm.extras.distill.detector.boxes import as_maps
from gwm.extras.distill.detector.calibration import threshold_from_examples
from gwm.extras.distill.detector.export import onnx_network_file
from gwm.extras.distill.detector.loss import Batch
from gwm.extras.distill.detector.masks import CompactOutput
from gwm.extras.distill.detector.mobilenet import _textures, pretrained_mobilenet
from gwm.extras.distill.detector.model import CompactDetector, load_compact_detector
from gwm.extras.distill.detector.network import Cells, CompactNetwork
from gwm.extras.distill.detector.predictor import CompactPredictor
from gwm.extras.distill.detector.recipes import LIGHT, RESNET
from gwm.extras.distill.detector.scale import Pyramid, choose_pyramid
from gwm_model.detector.interface import DecodingRequest
from gwm_model.detector.labels.image import UNKNOWN_CLASS, LabelledImage
from gwm_model.detector.metrics import ImageComparison
from gwm_model.detector.objects import Category, Instance
from gwm_model.detector.settings import calibrated_confidence
from gwm_model.networks.hub import published_mobilenet
from tests.helpers.servers import missing_download

CLASSES = (Category(1, "horse"), Category(2, "rider"))
SIDE_PX = 128


def rectangles(*boxes: tuple[int, int, int, int], classes: tuple[int, ...] = (0, 1)) -> LabelledImage:
    """Labels a black image with rectangles, of which the later ones lie in front."""
    objects = np.zeros((SIDE_PX, SIDE_PX), np.uint16)
    for number, (left, top, right, bottom) in enumerate(boxes, 1):
        objects[top:bottom, left:right] = number
    image = np.zeros((SIDE_PX, SIDE_PX, 3), np.uint8)
    return replace(LabelledImage.of_boxes(image, objects, np.array(boxes, float)), classes=np.array(classes))


def decoded_targets(labelled: LabelledImage) -> list[Instance]:
    """Returns the objects of a light network that has learned its targets."""
    batch = Batch.of([labelled])
    scores = torch.where(batch.box_weights > 0, 2.0, -9)
    class_logits = torch.stack([1 - batch.classes, batch.classes], 2).float()
    values = batch.distances, scores, batch.masks - 0.5, batch.offsets, class_logits
    maps = [tensor.reshape(1, SIDE_PX // 4, SIDE_PX // 4, -1).permute(0, 3, 1, 2) for tensor in values]
    output = CompactOutput(
        levels=[as_maps(Cells(*maps, torch.zeros(1, 1)))[0].numpy()],
        input_px=labelled.size_px,
        pyramid=Pyramid(side_px=SIDE_PX),
        threshold=0.3,
        classes=CLASSES,
        embedding=np.zeros(1),
        is_unfamiliar=False,
    )
    return output.decode(DecodingRequest(size_px=labelled.size_px))


def noise(*shape: int) -> np.ndarray:
    return np.random.default_rng(0).integers(256, size=(*shape, 3), dtype=np.uint8)


@pytest.fixture(scope="module")
def detector() -> CompactDetector:
    """A light detector with random weights, whose statistics let every layer count."""
    with torch.random.fork_rng([]), torch.no_grad():
        torch.manual_seed(0)
        network = CompactNetwork(len(CLASSES), recipe=LIGHT)
        for module in network.modules():
            if isinstance(module, torch.nn.BatchNorm2d):
                module.momentum = 1.0
                module.train()
        network(torch.from_numpy(noise(2, 64, 64)).permute(0, 3, 1, 2))
    pyramid = Pyramid(side_px=64, num_levels=2)
    return CompactDetector(network=network.eval(), pyramid=pyramid, classes=CLASSES, threshold=0.45)


@pytest.mark.parametrize("shape", [(48, 624), (624, 48)])
def test_windows_and_onnx_runtime_change_no_output(
    shape: tuple[int, int], detector: CompactDetector, monkeypatch: pytest.MonkeyPatch
) -> None:
    image = noise(*shape)
    in_torch = CompactPredictor(detector=detector, network=detector.network, precision="float32")
    (whole,) = in_torch.raw_objects([image])
    in_onnx = CompactPredictor.of(detector)
    assert in_onnx.onnx_network is not None
    assert in_onnx.raw_objects([image])[0].embedding == pytest.approx(whole.embedding, abs=1e-4)
    monkeypatch.setattr(compact_predictor, "WINDOW_PX", 192)
    (in_windows,) = in_onnx.raw_objects([image])
    for found, expected in zip(in_windows.levels, whole.levels, strict=True):
        assert np.allclose(found[2:], expected[2:], atol=5e-3, rtol=1e-3)


def test_the_margin_of_a_window_covers_the_receptive_field(detector: CompactDetector) -> None:
    pixels = torch.from_numpy(noise(1, 16, 512)).permute(0, 3, 1, 2).float().requires_grad_()
    scores = detector.network(pixels).score_logits[..., 256 // 4 : 272 // 4]
    (gradient,) = torch.autograd.grad(scores.sum(), pixels)
    columns = gradient.abs().sum((0, 1, 2)).nonzero()
    assert RESNET.margin_px - 16 < max(256 - columns.min(), columns.max() - 271) <= LIGHT.margin_px


def test_onnx_runtimes_lack_of_memory_is_a_memory_error(
    detector: CompactDetector, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    def write_huge_network(graph: onnx_network.GraphWriter, *_: object, **__: object) -> tuple[str, str]:
        huge = graph.node("Expand", "pixels", graph.constant(torch.tensor([2**40, 1, 1, 1])))
        return huge, huge

    monkeypatch.setattr(onnx_network, "write_network", write_huge_network)
    with pytest.raises(MemoryError):
        onnx_network.OnnxNetwork(detector.network)(torch.zeros(1, 3, 16, 16))
    assert not capfd.readouterr().err


def test_torch_takes_over_on_other_devices_and_without_onnx_runtime(
    detector: CompactDetector, monkeypatch: pytest.MonkeyPatch
) -> None:
    predictor = CompactPredictor.of(detector)
    (expected,) = predictor.raw_objects([noise(64, 64)])
    (copied,) = pickle.loads(pickle.dumps(predictor)).raw_objects([noise(64, 64)])
    assert np.array_equal(copied.levels[0], expected.levels[0])
    assert CompactPredictor.of(detector, "meta").onnx_network is None
    monkeypatch.delitem(sys.modules, "gwm.extras.distill.detector.onnx_network")
    monkeypatch.delitem(sys.modules, "gwm_model.networks.onnx_graph")
    monkeypatch.setitem(sys.modules, "onnxruntime", None)
    without = replace(CompactPredictor.of(detector), precision="float32")
    assert without.onnx_network is None
    assert np.allclose(
        without.raw_objects([noise(64, 64)])[0].levels[0][2:], expected.levels[0][2:], 1e-3, 5e-3
    )


def test_the_bare_network_runs_in_opencv(detector: CompactDetector) -> None:
    content = onnx_network_file(CompactPredictor.of(detector), {"gwm_model": "light"})
    assert [(each.key, each.value) for each in onnx.load_from_string(content).metadata_props] == [
        ("gwm_model", "light")
    ]
    network = cv2.dnn.readNetFromONNX(np.frombuffer(content, np.uint8))
    pixels = cv2.dnn.blobFromImage(noise(48, 80))
    network.setInput(pixels)
    distances, confidences, class_logits = network.forward(["distances", "confidences", "class_logits"])
    with torch.no_grad():
        cells = detector.network(torch.from_numpy(pixels))
    assert np.allclose(distances, cells.distances, rtol=1e-3)
    assert np.allclose(confidences, calibrated_confidence(cells.score_logits.sigmoid(), 0.45), atol=1e-4)
    assert np.allclose(class_logits, cells.class_logits, atol=1e-3)


def test_the_description_names_the_network_and_one_without_a_name_is_a_resnet(
    detector: CompactDetector, tmp_path: Path
) -> None:
    detector.save_pretrained(tmp_path)
    assert load_compact_detector(tmp_path).classes == CLASSES
    description = detector.description()
    (settings,) = (section for section in description.values() if "network" in str(section))
    assert settings["network"] == "mobilenetv3"

    settings["network"] = "future"
    (tmp_path / "segmenter.json").write_text(json.dumps(description))
    with pytest.raises(ValueError, match="future, needs a later version"):
        load_compact_detector(tmp_path)

    replace(detector, network=CompactNetwork(len(CLASSES), recipe=RESNET)).save_pretrained(tmp_path)
    del settings["network"]
    description["rests_on"] = ["imagenet-backbone:resnet18.a1_in1k"]
    (tmp_path / "segmenter.json").write_text(json.dumps(description))
    stored = load_compact_detector(tmp_path)
    assert stored.network.recipe == RESNET
    assert stored.description() == description


def test_the_backbone_is_timms_with_each_gate_at_its_mean() -> None:
    import timm

    try:
        source = {"file": published_mobilenet(), "custom_load": False}
    except OSError as error:
        missing_download(str(error))
    original = timm.create_model(LIGHT.backbone, pretrained=True, pretrained_cfg_overlay=source).eval()
    for name, module in original.named_modules():
        if name.endswith(".se.gate"):
            module.register_forward_hook(lambda _module, _given, gates: gates.mean(0, keepdim=True))
    textures = _textures()
    with torch.no_grad():
        expected = original.blocks[:5](original.bn1(original.conv_stem(textures)))
        assert torch.allclose(pretrained_mobilenet().eval()(textures)[-1], expected, atol=1e-2)


@pytest.mark.parametrize(
    "boxes",
    [
        [(10, 30, 110, 110), (20, 10, 100, 90)],  # an IoU of 0.5
        [(10, 20, 120, 100), (45, 50, 85, 70)],  # a small one hides most of the centre
        [(20, 20, 100, 100), (36, 36, 84, 84)],  # it hides all of the centre
    ],
)
def test_objects_of_different_classes_may_lie_on_each_other(boxes: list[tuple[int, int, int, int]]) -> None:
    found = decoded_targets(rectangles(*boxes))
    assert sorted((each.category, each.box) for each in found) == [*zip(CLASSES, boxes, strict=True)]
    assert all(each.mask.sum() > 600 for each in found)


def test_overlapping_boxes_of_one_class_are_one_object_and_an_empty_image_has_none() -> None:
    assert len(decoded_targets(rectangles((10, 30, 110, 110), (20, 10, 100, 90), classes=(0, 0)))) == 1
    assert decoded_targets(LabelledImage.empty(noise(SIDE_PX, SIDE_PX))) == []


def test_the_cells_of_an_object_keep_out_of_the_box_of_one_that_lies_on_it() -> None:
    batch = Batch.of([rectangles((10, 20, 120, 100), (44, 48, 84, 72))])
    of_larger = ((batch.box_weights > 0) & (batch.classes == 0)).reshape(32, 32)
    alone = Batch.of([rectangles((10, 20, 120, 100), classes=(0,))]).box_weights > 0
    assert not of_larger[48 // 4 : 72 // 4, 44 // 4 : 84 // 4].any()
    assert int(of_larger.sum()) == pytest.approx(int(alone.sum()), abs=3)


def test_a_mirrored_crop_teaches_its_boxes_and_no_class() -> None:
    crop = rectangles((0, 0, 20, 20), classes=(1,))
    crops = [randomly_mirrored(crop, np.random.default_rng(seed)) for seed in range(12)]
    assert {(each.boxes[0, 0], each.classes[0]) for each in crops} == {(0, 1), (SIDE_PX - 20, UNKNOWN_CLASS)}


def test_the_pyramid_suits_a_rare_class_of_another_size() -> None:
    image_side_px = 1440
    classes = np.array([0] * 60 + [1])

    def pyramids(usual_px: int, rare_px: int) -> list[Pyramid]:
        boxes = np.array([[0, 0, usual_px, usual_px]] * 60 + [[0, 0, rare_px, rare_px]]) / image_side_px
        return [choose_pyramid(boxes, image_side_px, given) for given in (None, classes)]

    assert [pyramid.num_levels for pyramid in pyramids(32, 400)] == [1, 2]
    assert [round(24 * pyramid.side_px / image_side_px) for pyramid in pyramids(200, 24)] == [5, 12]


def test_the_examples_bound_the_threshold_and_the_inputs_choose_within_these_bounds() -> None:
    def one_object_and(*scores: float) -> list[ImageComparison]:
        found = [Instance(np.ones((9, 9), bool), 0, 0, score) for score in scores]
        return [ImageComparison.of_boxes((9, 9), np.array([[0.0, 0, 9, 9]]), np.zeros((0, 4)), found)]

    unseen = one_object_and(0.5, 0.3)
    learned = one_object_and(0.8, 0.6)
    assert threshold_from_examples(unseen, learned, []) == 0.4
    assert threshold_from_examples([], learned, []) == 0.595
    for scores_of_input, threshold in (((), 0.5), ((0.55, 0.5), 0.575), ((0.95, 0.9), 0.7)):
        assert threshold_from_examples(unseen, learned, one_object_and(*scores_of_input)) == threshold
