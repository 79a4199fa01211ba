"""What runs on GPUs keeps its tensors there and gives the values of a CPU, checked without one."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from dataclasses import replace
from typing import TypeVar
from unittest import mock

import numpy as np
import pytest
import torch
from torch.nn import functional as F
from torchvision.models.optical_flow import raft_small

from gwm.adaptation.examples.probe import Example, ExampleLearner
from gwm.adaptation.still_image_probe import agreement, initial_pseudo_labels, learn_linear_probe
from gwm_model.config import BackboneConfig, ObjectiveConfig, OptimizerConfig, SegmenterConfig, Supervision
from gwm_model.devices.cuda_settings import keeping_cuda_settings
from gwm_model.flow.raft import Raft
from gwm_model.inference.object_finder import ObjectFinder, default_finder
from gwm_model.learning.pseudo_labels import NO_LABEL, SURE
from gwm_model.learning.training import SegmenterLoss, TrainBatch, make_optimizer, train_step
from gwm_model.networks.precision import autocast
from gwm_model.networks.segmenter import Segmenter, build_segmenter
from gwm_model.postprocessing.components import iou
from tests.helpers.pretended_gpu import pretended_gpu
from tests.helpers.spotted import spotted
from tests.helpers.untrained import with_edges

T = TypeVar("T")

MASKFORMER = SegmenterConfig(
    height_px=64,
    width_px=96,
    backbone=BackboneConfig(name="vit_tiny_patch16_224", weights="none", blocks=(1, 2)),
    hidden_channels=8,
    decoder_layers=1,
    num_masks=3,
)
CONFIGS = {
    "default": SegmenterConfig(height_px=56, width_px=84),
    "maskformer": MASKFORMER,
    "reduced": replace(MASKFORMER, reduced_channels=16),
    "unet": replace(MASKFORMER, architecture="unet"),
    "photo layer": replace(MASKFORMER, photo_layer=True),
}


def smooth(*sides: int) -> torch.Tensor:
    """A random field that varies slowly along its last two axes."""
    shape = torch.Size(sides)
    coarse = torch.randn(1, shape[:-2].numel(), 5, 7)
    return F.interpolate(coarse, shape[-2:], mode="bicubic").view(shape)


def frames(count: int) -> torch.Tensor:
    return (60 * smooth(count, 3, 64, 96) + 128).clamp(0, 255).byte()


def test_two_devices_do_not_mix_and_waits_are_counted() -> None:
    with pretended_gpu() as waits:
        there = torch.ones(3, device="cuda")
        assert (there.is_cuda, str((there + 1).device), str(there.cpu().device)) == (True, "cuda:0", "cpu")
        with pytest.raises(RuntimeError, match="found at least two devices"):
            there + torch.ones(3)
        with pytest.raises(TypeError, match="can't convert cuda:0"):
            there.numpy()
        with ThreadPoolExecutor(1) as pool, pytest.raises(RuntimeError, match="found at least two devices"):
            pool.submit(lambda: there + torch.ones(3)).result()
        waits.clear()
        assert float(there.sum()) == 3
        assert sum(waits.values()) == 1
        assert torch.tensor([1], device="cuda").tolist() == [1]
        assert sum(waits.values()) == 3


def test_autocast_lowers_products_unless_it_is_turned_off() -> None:
    with pretended_gpu(), autocast(torch.device("cuda"), "auto"):
        there = torch.ones(2, 2, device="cuda")
        assert ((there @ there).dtype, (there @ there).is_cuda) == (torch.bfloat16, True)
        with torch.autocast("cuda", enabled=False):
            assert (there @ there).dtype == torch.float32


def segmenter_of(name: str, request: pytest.FixtureRequest, images: torch.Tensor) -> Segmenter:
    """One whose masks of these images have edges."""
    if name == "default":
        request.getfixturevalue("dinov2_weights")
    return with_edges(build_segmenter(CONFIGS[name]).eval(), images)


def on_both(compute: Callable[[str], T]) -> tuple[T, T]:
    """The results on the pretended GPU and on the CPU, from the same random numbers."""
    torch.manual_seed(0)
    expected = compute("cpu")
    torch.manual_seed(0)
    with pretended_gpu():
        return compute("cuda"), expected


@pytest.mark.parametrize("name", CONFIGS)
def test_objects_are_found_in_images_and_videos(name: str, request: pytest.FixtureRequest) -> None:
    torch.manual_seed(3)  # with some others, an untrained network finds nothing
    video = frames(2)
    segmenter = segmenter_of(name, request, video)

    def found(device: str) -> tuple[torch.Tensor, torch.Tensor]:
        finder = ObjectFinder(segmenter=segmenter.to(device), precision="float32")
        masks = torch.cat([finder.find(video[0])[None], finder.find_in_video(video)])
        return finder.regions(video)[0].cpu(), masks

    (regions, masks), (expected_regions, expected) = on_both(found)
    torch.testing.assert_close(regions, expected_regions, rtol=0, atol=1e-3)
    assert (masks != expected).float().mean() < 1e-3
    assert 0.01 < expected.float().mean() < 0.99


@pytest.mark.parametrize(
    ("name", "has_bfloat16", "dtype"),
    [("default", True, torch.bfloat16), ("default", False, torch.float16), ("unet", False, torch.float32)],
)
def test_a_finder_takes_the_gpus_precision_and_settings_and_leaves_the_callers(
    name: str, has_bfloat16: bool, dtype: torch.dtype, request: pytest.FixtureRequest
) -> None:
    (image,) = images = frames(1)
    segmenter = segmenter_of(name, request, images)
    seen = set()

    def note(_module: object, _inputs: object, output: torch.Tensor) -> None:
        seen.add((output.dtype, torch.backends.cudnn.allow_tf32, torch.backends.cuda.cudnn_sdp_enabled()))

    next(each for each in segmenter.modules() if isinstance(each, torch.nn.Conv2d)).register_forward_hook(
        note
    )
    with keeping_cuda_settings():
        torch.backends.cudnn.allow_tf32 = True
        torch.backends.cuda.enable_cudnn_sdp(True)
        with pretended_gpu(), mock.patch.object(torch.cuda, "is_bf16_supported", return_value=has_bfloat16):
            default_finder(segmenter.to("cuda")).find(image)
        assert seen == {(dtype, False, False)}
        assert torch.backends.cudnn.allow_tf32
        assert torch.backends.cuda.cudnn_sdp_enabled()


def batch_for(segmenter: Segmenter, progress: float) -> TrainBatch:
    """Two frames, of which the first has the pseudo-label of a fixed camera."""
    images = segmenter.resize(frames(2))
    grid = segmenter(images[:1]).shape[2:]
    labels = torch.stack([SURE * (smooth(*grid) > 0.5), torch.full(grid, NO_LABEL)])
    return TrainBatch(images, segmenter.features(images), 5 * smooth(2, 2, 2, *grid), progress, labels)


@pytest.mark.parametrize(
    ("name", "objective"),
    [
        ("default", ObjectiveConfig()),
        ("maskformer", ObjectiveConfig()),
        ("maskformer", ObjectiveConfig(residual="log", frame_loss_scale=0.1)),
        ("unet", ObjectiveConfig()),
    ],
)
def test_training_steps(name: str, objective: ObjectiveConfig, request: pytest.FixtureRequest) -> None:
    """Without dropout, whose random numbers differ between devices."""
    segmenter = segmenter_of(name, request, frames(2))
    batches = [batch_for(segmenter, progress) for progress in (0.0, 0.6)]

    def steps(device: str) -> list[dict[str, float]]:
        module = SegmenterLoss(deepcopy(segmenter), objective).to(device).train(name != "maskformer")
        optimizer = make_optimizer(module, OptimizerConfig())
        options = {"learning_rate": 1e-3, "max_gradient_norm": 1.0, "precision": "float32"}
        return [train_step(module, optimizer, batch.to(device), **options) for batch in batches]

    found, expected = on_both(steps)
    assert found == [pytest.approx(values, rel=1e-3) for values in expected]


@pytest.mark.slow
def test_learning_from_examples(dinov2_weights: str) -> None:
    start = build_segmenter(CONFIGS["default"]).eval()
    examples, other = [Example(*spotted(seed)) for seed in range(3)], spotted(9)[0]

    def learned(device: str) -> tuple[Supervision, np.ndarray]:
        fitted = ExampleLearner(start.to(device), [each.image for each in examples], "float32").learn(
            examples
        )
        finder = ObjectFinder(segmenter=fitted, precision="float32")
        assert finder.device.type == device
        return fitted.supervision, finder.segment([other], [other.shape[:2]])[0].mask

    (supervision, mask), (expected, wanted) = on_both(learned)
    assert supervision.is_fitted
    assert supervision.j_expected == pytest.approx(expected.j_expected, abs=0.01)
    assert iou(mask, wanted) > 0.98
    assert wanted.any()


def test_learning_from_photographs() -> None:
    """The layer lies where the features do."""
    features = [smooth(12, 8, 10) for _ in range(6)]

    def learned(device: str) -> tuple[list[torch.Tensor], float]:
        maps = [each.to(device) for each in features]
        guesses = list(initial_pseudo_labels(torch.stack(maps)))
        layer = learn_linear_probe(maps, maps, guesses)
        assert {parameter.device.type for parameter in layer.parameters()} == {device}
        return [parameter.detach().cpu() for parameter in layer.parameters()], agreement(maps, guesses)

    torch.testing.assert_close(*on_both(learned), rtol=1e-3, atol=1e-4)


def test_optical_flow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gwm_model.flow.raft.MIN_UPDATES", 1)
    monkeypatch.setattr("gwm_model.flow.raft.MAX_UPDATES", 2)
    monkeypatch.setattr("gwm_model.flow.raft_updates.DENSE_SHARE", 1)
    network, video = raft_small(), frames(3)

    def estimated(device: str) -> list[torch.Tensor]:
        raft = Raft(deepcopy(network), iterations="auto", device=device, precision="float32")
        flow = [*raft(video, [(0, 1), (1, 2)])]
        assert [(each.shape, each.device.type) for each in flow] == [((2, 64, 96), device)] * 2
        return [each.cpu() for each in flow]

    torch.testing.assert_close(*on_both(estimated), rtol=0, atol=1e-3)
