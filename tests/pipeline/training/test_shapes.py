"""Wide and upright videos share a training, and each frame keeps its shape."""

from dataclasses import replace

import numpy as np
import pytest

from gwm.commands.train import train
from gwm.extras.demo.scenes import render_scene, write_video
from gwm.formats.flow_reader import open_flow_dataset
from gwm.training.batches import BatchLoader
from gwm.training.sample_cache import SampleCache, nameless_file
from gwm_model import load_segmenter
from tests.helpers import default_model
from tests.helpers.stages import StagesOfPrepare


@pytest.mark.usefixtures("without_ray", "dinov2_weights")
def test_wide_and_upright_frames_are_trained_in_their_own_shapes(stages: StagesOfPrepare) -> None:
    (stages.folder / "videos").mkdir(exist_ok=True)
    frames = render_scene(0, height_px=64, width_px=96).frames[::3]
    for name, video in (("wide", frames), ("upright", frames.swapaxes(1, 2))):
        write_video(stages.folder / f"videos/{name}.mp4", np.ascontiguousarray(video))
    stages.run(prepared := stages.config(decode={"spread_frames": 4}))
    config = default_model.training(prepared.output, stages.folder / "model")
    summary = train(replace(config, instance_steps=2, instance_labels="components"))
    assert set(summary["video_agreements"]) == {"wide.mp4", "upright.mp4"}

    flow = open_flow_dataset(config.flow)
    with nameless_file(None) as file:
        loader = BatchLoader(flow, load_segmenter(config.output), SampleCache(file, 10**8), config)
        ids = [*range(flow.num_frames)]
        computed, cached = loader.batch_by_shape(ids), loader.batch_by_shape(ids)
    assert len(computed) == 2
    for (part_ids, batch), (_, again) in zip(computed, cached, strict=True):
        (video,) = flow.sources(part_ids)
        for tensor, from_cache in zip(batch.tensors(), again.tensors(), strict=True):
            assert (tensor.shape[-2] > tensor.shape[-1]) == (video == "upright.mp4")
            assert tensor.equal(from_cache)
