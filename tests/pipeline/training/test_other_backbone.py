"""Another frozen backbone gets the default head, which starts from the built-in model and learns from pseudo-labels."""

from pathlib import Path

import pytest
import torch

from gwm.commands.train import train
from gwm.common.load_config import load_config
from gwm.config import TrainConfig
from gwm.formats.flow_reader import FrameReader, open_flow_dataset
from gwm.formats.record import DatasetRecord
from gwm.training.recipe import expects_residual_head
from gwm_model import load_segmenter
from gwm_model.networks.heads import joined
from gwm_model.networks.segmenter import Segmenter, general_segmenter
from tests.helpers import default_model
from tests.helpers.paths import PROJECT

BASE = "segmenter.backbone.name=vit_base_patch14_dinov2.lvd142m"


@pytest.mark.parametrize(
    ("file", "words", "is_default_head"),
    [
        (None, [BASE], True),
        (None, [BASE, "segmenter.backbone.frozen=false"], False),
        (None, [BASE, "segmenter.backbone.weights=none"], False),
        (None, [BASE, "segmenter.architecture=maskformer"], False),
        ("conf/paper/train.yaml", [], False),
        ("conf/paper/cpu/train.yaml", [BASE], False),
    ],
)
def test_which_options_lead_to_the_default_head(
    file: str | None, words: list[str], is_default_head: bool
) -> None:
    config = load_config(TrainConfig, file and str(PROJECT / file), ["flow=f", "output=o", *words])
    assert expects_residual_head(config, None) == is_default_head
    assert not expects_residual_head(config, DatasetRecord(values={"segmenter.architecture": "maskformer"}))


@torch.no_grad()
def prior_logits(segmenter: Segmenter, images: torch.Tensor) -> torch.Tensor:
    maps = joined(segmenter.features(segmenter.resize(images)))
    return torch.nn.functional.interpolate(segmenter.general_probe().linear(maps), (16, 24), mode="bicubic")


@pytest.mark.slow
@pytest.mark.usefixtures("without_ray", "dinov2_weights")
@pytest.mark.parametrize(
    "backbone",
    [
        ["segmenter.backbone.blocks=[5,11]", "segmenter.height_px=112", "segmenter.width_px=168"],
        [
            *("segmenter.architecture=residual", "segmenter.backbone.name=resnet18"),
            *("segmenter.backbone.weights=none", "segmenter.backbone.blocks=[3,4]"),
            *("segmenter.height_px=128", "segmenter.width_px=192"),
        ],
    ],
    ids=["transformer", "cnn"],
)
def test_it_starts_from_the_built_in_models_logits(
    backbone: list[str], rendered_flow: str, tmp_path: Path
) -> None:
    words = *backbone, "num_steps=2", "instance_steps=2", "tracking.uri=none"
    summary = train(default_model.training(rendered_flow, tmp_path / "model", *words))
    assert {"dinov2", "gwm-builtin"} <= summary["rests_on"].keys()
    assert summary["held_out"]["is_cross_validated"]

    frame = FrameReader(open_flow_dataset(rendered_flow)).read(3)
    images = torch.from_numpy(frame.image).permute(2, 0, 1)[None]
    logits = [
        prior_logits(each, images).flatten()
        for each in (load_segmenter(tmp_path / "model"), general_segmenter())
    ]
    assert torch.corrcoef(torch.stack(logits))[0, 1] > 0.7
