import numpy as np
import pytest
import torch
from torchvision.models import optical_flow

from gwm.common.errors import GwmError
from gwm.config import EstimateFlowConfig, StoreConfig
from gwm.flow.decode_clip import DecodeClip
from gwm.flow.estimate_flow import EstimateFlow, load_estimator
from gwm.flow.quantise import quantised
from gwm.formats.flow_record import decode_flow, encode_flow, resize_flow
from gwm.resume.units import Failure
from tests.helpers.pretended_gpu import pretended_gpu


def clips_of(stages, config):
    """The clips of all videos with their flow."""
    return stages.pass_on(config, DecodeClip, EstimateFlow)


def test_flow_of_the_owned_frames_only(make_video, stages):
    make_video(num_frames=30, height_px=96, width_px=128)
    clip = clips_of(stages, stages.config())[1]
    assert clip.frames.shape == (8, 3, 96, 128)
    assert clip.frame_index == list(range(8, 16))
    assert clip.flow.vectors[1].shape == (8, 2, 96, 128)
    assert clip.flow.exists[1].all()
    assert clip.flow.exists[-1].all()
    forward, backward = (np.median(decode_flow(clip.flow.vectors[gap]), axis=(0, 2, 3)) for gap in (1, -1))
    assert forward == pytest.approx([-2, -1], abs=0.15)  # the texture moves 2 px left and 1 px up
    assert backward == pytest.approx([2, 1], abs=0.15)


def test_flow_is_absent_at_the_ends_of_the_video(make_video, stages):
    make_video(num_frames=16)
    clips = clips_of(stages, stages.config(estimate_flow={"gaps": (1, -1, 3)}))
    first, last = (clip.flow for clip in clips)
    assert first.exists[-1].tolist() == [False] + [True] * 7
    assert last.exists[1].tolist() == [True] * 7 + [False]
    assert last.exists[3].tolist() == [True] * 5 + [False] * 3
    assert not first.vectors[-1][0].any()
    assert not last.vectors[3][5:].any()
    assert last.vectors[3][:5].any()


@pytest.mark.parametrize("estimator", ["dis", "raft_small"])
def test_any_split_into_clips_gives_the_flow_of_the_whole_video(make_video, stages, estimator, tmp_path):
    make_video(num_frames=9, height_px=128, width_px=128)
    weights = "pretrained"
    if estimator == "raft_small":
        weights = str(tmp_path / "raft.pth")
        torch.manual_seed(0)
        torch.save(optical_flow.raft_small(weights=None).state_dict(), weights)
    flows = {}
    for clip_frames in (100, 4):
        config = stages.config(
            decode={"clip_frames": clip_frames},
            estimate_flow={"estimator": estimator, "weights": weights, "iterations": 2},
            output=str(tmp_path / str(clip_frames)),
        )
        found = [clip.flow for clip in clips_of(stages, config)]
        flows[clip_frames] = {
            (name, gap): np.concatenate([getattr(flow, name)[gap] for flow in found]).astype(int)
            for name in ("vectors", "exists")
            for gap in (1, -1)
        }
    for name, whole in flows[100].items():
        steps = 0 if estimator == "dis" else 1  # another batch size may round a network's last bit otherwise
        assert np.abs(flows[4][name] - whole).max() <= steps, name


def test_stored_flow_is_in_pixels_of_the_stored_size(make_video, stages):
    make_video(num_frames=9, height_px=96, width_px=128)
    config = stages.config(store=StoreConfig(height_px=48, width_px=32))
    (clip,) = clips_of(stages, config)
    assert clip.flow.vectors[1].shape == (9, 2, 48, 32)
    flow = decode_flow(clip.flow.vectors[1])[:-1]
    assert np.median(flow, axis=(0, 2, 3)) == pytest.approx([-2 / 4, -1 / 2], abs=0.05)


def test_store_width_follows_the_pictures_shape(make_video, stages):
    make_video(num_frames=9, height_px=96, width_px=128)
    (clip,) = clips_of(stages, stages.config(store=StoreConfig(height_px=24)))
    assert (clip.flow.height_px, clip.flow.width_px) == (24, 32)


@pytest.mark.parametrize("size", [(24, 32), (96, 160), (48, 64)])
def test_resized_flow_points_to_the_same_place(size):
    height_px, width_px = size
    y, x = np.mgrid[0:48, 0:64].astype(np.float32) + 0.5
    flow = np.stack([0.1 * x, -0.2 * y])  # a zoom about the corner keeps its form at every size
    resized = resize_flow(flow, height_px, width_px)
    y, x = np.mgrid[0:height_px, 0:width_px].astype(np.float32) + 0.5
    inner = np.s_[:, 3:-3, 3:-3]
    assert np.allclose(resized[inner], np.stack([0.1 * x, -0.2 * y])[inner], atol=1e-3)


@pytest.mark.parametrize("size", [(48, 64), (20, 27), (48, 20), (96, 160), (30, 100)])
def test_batches_are_quantised_as_single_frames_are(size):
    flow = np.random.default_rng(0).uniform(-600, 600, (3, 2, 48, 64)).astype(np.float32)
    flow[2, 0, 5, 5] = np.inf
    found = quantised({1: torch.from_numpy(flow)}, size)[1]
    assert found.is_finite.tolist() == [True, True, False]
    expected = np.stack([encode_flow(resize_flow(each, *size)) for each in flow[:2]])
    assert np.abs(found.vectors[:2].astype(int) - expected).max() <= (size != (48, 64))


@pytest.mark.parametrize("name", ["raft_small", "raft_large"])
def test_a_gpu_gives_the_flow_of_a_cpu_and_is_waited_for_once(
    name, make_video, stages, tmp_path, monkeypatch
):
    monkeypatch.setattr("gwm.flow.estimate_flow.set_up_torch", lambda *_: None)
    make_video(num_frames=4, height_px=64, width_px=96)
    torch.manual_seed(0)
    torch.save(getattr(optical_flow, name)(weights=None).state_dict(), weights := tmp_path / "raft.pth")
    options = {"estimator": name, "weights": str(weights), "iterations": 2, "precision": "float32"}
    config = stages.config(
        decode={"clip_frames": 2}, estimate_flow=options | {"gaps": (1,)}, store=StoreConfig(height_px=40)
    )
    expected = clips_of(stages, config)
    clips, stage = stages.pass_on(config, DecodeClip), EstimateFlow(stages.job(config))
    with pretended_gpu() as waits:
        stage.load("cuda", 1)
        waits.clear()
        stage.work_together(clips)
        found = [clip for unit in clips for clip in stage.work(unit)]
    assert (len(found), sum(waits.values())) == (2, 1)
    for clip, wanted in zip(found, expected, strict=True):
        assert np.abs(clip.flow.vectors[1].astype(int) - wanted.flow.vectors[1]).max() <= 1
        assert wanted.flow.vectors[1].any()


def test_flow_that_is_not_finite_is_no_flow(stages, make_video, monkeypatch):
    make_video(num_frames=9)
    config = stages.config()
    (clip,) = stages.pass_on(config, DecodeClip)
    estimate_flow = EstimateFlow(stages.job(config))
    estimate_flow.load("cpu", 1)

    class Broken:
        weights_sha256, precision, device = None, "float32", torch.device("cpu")

        def __call__(self, frames, gaps, *, only):
            return {gap: torch.full((len(only), *frames[0, :2].shape), torch.nan) for gap in gaps}

    monkeypatch.setattr(estimate_flow, "_source", Broken())
    (failed,) = estimate_flow(clip)
    assert isinstance(failed, Failure)
    assert failed.stage == "estimate_flow"
    assert failed.reason == "the flow estimator returned values that are not finite"


@pytest.mark.parametrize("content", [b"no weights at all", None])
def test_weights_that_do_not_fit_are_refused_with_one_sentence(tmp_path, content):
    path = tmp_path / "weights.pth"
    if content is None:
        torch.save({"wrong": torch.zeros(3)}, path)
    else:
        path.write_bytes(content)
    with pytest.raises(GwmError, match=r"^estimate_flow\.weights: .*weights\.pth"):
        load_estimator(EstimateFlowConfig(estimator="raft_small", weights=str(path)), "cpu")


def test_missing_weights_are_refused_with_one_sentence(tmp_path):
    with pytest.raises(GwmError, match=r"^estimate_flow\.weights: .*none\.pth"):
        load_estimator(EstimateFlowConfig(estimator="raft_small", weights=str(tmp_path / "none.pth")), "cpu")


def test_a_variable_names_weights_and_is_named_where_they_are_of_the_other_network(test_data, monkeypatch):
    monkeypatch.setenv("GWM_RAFT_WEIGHTS", str(test_data / "weights" / "raft-small.pth"))
    assert len(load_estimator(EstimateFlowConfig(estimator="raft_small"), "cpu").weights_sha256) == 64
    with pytest.raises(GwmError, match=r"GWM_RAFT_WEIGHTS: .*; give estimate_flow\.estimator=raft_small\.$"):
        load_estimator(EstimateFlowConfig(), "cpu")


def test_weights_from_a_bucket(tmp_path, test_data):
    import fsspec

    memory = fsspec.filesystem("memory")
    memory.pipe_file("/weights/raft-small.pth", (test_data / "weights/raft-small.pth").read_bytes())
    config = EstimateFlowConfig(estimator="raft_small", weights="memory://weights/raft-small.pth")
    local = EstimateFlowConfig(estimator="raft_small", weights=str(test_data / "weights/raft-small.pth"))
    assert load_estimator(config, "cpu").weights_sha256 == load_estimator(local, "cpu").weights_sha256
