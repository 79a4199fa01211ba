import io
from dataclasses import replace
from pathlib import Path

import cv2
import onnxruntime
import pytest
import torch

from gwm_model import ObjectFinder
from gwm_model.config import BackboneConfig, MergeConfig, RefineConfig, SegmenterConfig
from gwm_model.export import export_onnx, export_program
from gwm_model.inference.merge import drop_full_masks
from gwm_model.networks.segmenter import build_segmenter, general_segmenter
from gwm_model.postprocessing.decoder import enlarged, load_decoder

UNET = SegmenterConfig(architecture="unet", num_masks=3, height_px=32, width_px=48, hidden_channels=8)
MASKFORMER = SegmenterConfig(
    height_px=48,
    width_px=80,
    hidden_channels=16,
    decoder_layers=1,
    backbone=BackboneConfig(name="vit_tiny_patch16_224", weights="none", blocks=(0, 1)),
)
KEYS = replace(
    MASKFORMER, num_masks=4, image_skip=False, backbone=replace(MASKFORMER.backbone, features="keys")
)
REDUCED = replace(
    KEYS,
    height_px=56,
    width_px=84,
    reduced_channels=16,
    backbone=BackboneConfig(features="keys", blocks=(0, 1)),
)


@pytest.mark.parametrize(
    ("config", "format_"),
    [
        pytest.param(UNET, "program", marks=pytest.mark.slow),
        pytest.param(KEYS, "program", marks=pytest.mark.slow),
        pytest.param(REDUCED, "program", marks=pytest.mark.variant, id="reduced-program"),
        pytest.param(REDUCED, "onnx", marks=pytest.mark.slow, id="reduced-onnx"),
        pytest.param(UNET, "onnx", marks=pytest.mark.slow),
        pytest.param(MASKFORMER, "onnx", marks=pytest.mark.slow),
        pytest.param(SegmenterConfig(), "program", marks=pytest.mark.slow),
        pytest.param(SegmenterConfig(), "onnx", marks=pytest.mark.slow),
    ],
)
def test_an_exported_network_finds_what_the_object_finder_finds(
    config: SegmenterConfig, format_: str, dinov2_weights: str
) -> None:
    """But for stray parts, which it keeps."""
    segmenter = build_segmenter(config).eval()
    if format_ == "program":
        file = io.BytesIO()
        torch.export.save(export_program(segmenter), file)
        file.seek(0)
        run = torch.export.load(file).module()
    else:
        session = onnxruntime.InferenceSession(export_onnx(segmenter), providers=["CPUExecutionProvider"])
        assert [entry.name for entry in session.get_outputs()] == ["masks", "object"]

        def run(images: torch.Tensor) -> list[torch.Tensor]:
            return [torch.from_numpy(found) for found in session.run(None, {"images": images.numpy()})]

    merge = MergeConfig(drop_stray_parts=False)
    finder = ObjectFinder(segmenter=segmenter, merge=merge, precision="float32")
    for count, shape in ((1, (config.height_px, config.width_px)), (3, (4, 3)), (1, (1, 1))):
        images = torch.randint(0, 256, (count, 3, *finder.inputs.for_image(*shape)), dtype=torch.uint8)
        regions, features = finder.regions(images)
        masks, probability = run(images)
        torch.testing.assert_close(masks, regions, atol=1e-4, rtol=0)
        coarse = drop_full_masks(finder.region_merger.object_probability(regions, features))
        wanted = load_decoder()(images / 255, coarse, enlarged(images / 255, coarse))
        if format_ == "program":
            torch.testing.assert_close(probability, wanted, atol=1e-4, rtol=0)
        # ONNX Runtime rounds otherwise, and the decoder's histograms and thresholds amplify that.
        assert ((probability - wanted).abs() > 0.05).float().mean() < 0.01


@pytest.mark.slow
@pytest.mark.usefixtures("dinov2_weights")
def test_the_built_in_model_gives_the_masks_of_the_command_in_onnx(test_data: Path) -> None:
    finder = ObjectFinder(
        segmenter=general_segmenter(),
        refine=RefineConfig(method="decoder", crop_refinement=False),
        precision="float32",
    )
    session = onnxruntime.InferenceSession(export_onnx(finder.segmenter), providers=["CPUExecutionProvider"])
    photos = [
        cv2.imread(str(path), cv2.IMREAD_COLOR_RGB) for path in sorted((test_data / "ECSSD/images").iterdir())
    ]
    for is_upright in (False, True):
        photo = next(each for each in photos if (each.shape[0] > each.shape[1]) == is_upright)
        _, (probability,) = session.run(None, {"images": finder.resize(photo, still=True)[None]})
        mask = cv2.resize(probability, photo.shape[1::-1]) > 0.5
        wanted = finder.find(torch.from_numpy(photo).permute(2, 0, 1)).numpy()
        assert (mask & wanted).sum() > 0.99 * (mask | wanted).sum()
