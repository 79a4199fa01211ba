"""An edited video: no flow across its cuts, and everything else as without them."""

from itertools import pairwise

import cv2
import numpy as np
import pytest
import torch

from gwm.extras.demo.scenes import render_scene
from gwm.flow.decode_clip import DecodeClip
from gwm.flow.estimate_flow import EstimateFlow
from gwm.flow.flow_files import encode_flo
from gwm.formats.flow_record import decode_flow, encode_flow
from gwm.resume.units import Clip
from gwm_model.config import ObjectiveConfig
from gwm_model.flow.estimator import load_flow_estimator
from gwm_model.learning.objective import training_loss

GAPS = (1, -1, 2)
BEGINS = [0, 7, 16, 19]
"""Of the shots; the clips begin at 0, 8 and 16."""
SCENES = [
    render_scene(seed, num_frames=stop - start) for seed, (start, stop) in enumerate(pairwise([*BEGINS, 24]))
]
FRAMES = np.concatenate([scene.frames for scene in SCENES])
SHOT = np.searchsorted(BEGINS, np.arange(24), side="right") - 1


@pytest.fixture
def clips_of(stages, tmp_path):
    """The clips of the edited video with their flow, for some values of estimate_flow."""
    folder = tmp_path / "videos" / "film"
    folder.mkdir(parents=True)
    for number, frame in enumerate(FRAMES):
        cv2.imwrite(str(folder / f"{number:05d}.png"), frame[..., ::-1])

    def run(output: str = "flow", **values) -> list[Clip]:
        config = stages.config(output=str(tmp_path / output), estimate_flow={"gaps": GAPS} | values)
        return stages.pass_on(config, DecodeClip, EstimateFlow)

    return run


def exists(clips: list[Clip], gap: int) -> np.ndarray:
    return np.concatenate([clip.flow.exists[gap] for clip in clips])


def vectors(clips: list[Clip], gap: int) -> np.ndarray:
    return np.concatenate([clip.flow.vectors[gap] for clip in clips])


def test_flow_is_that_of_the_estimator_but_across_cuts(clips_of):
    clips = clips_of()
    assert (
        np.concatenate([clip.shot for clip in clips]).tolist()
        == [0] * 7 + [7] + [7] * 8 + [16] * 3 + [19] * 5
    )
    estimated = load_flow_estimator("dis")(torch.from_numpy(FRAMES.transpose(0, 3, 1, 2).copy()), GAPS)
    for gap in GAPS:
        target = np.arange(24) + gap
        same = (target >= 0) & (target < 24) & (SHOT[np.clip(target, 0, 23)] == SHOT)
        assert np.array_equal(exists(clips, gap), same)
        stored = vectors(clips, gap)
        assert np.array_equal(stored[same], encode_flow(estimated[gap].numpy()[same]))
        assert not stored[~same].any()


def test_cuts_would_weigh_more_than_motion(clips_of):
    """Why they are left out: the loss of the true masks, which should be the lowest."""
    masks = torch.from_numpy(np.concatenate([scene.masks for scene in SCENES])).float()
    flow = load_flow_estimator("dis")(torch.from_numpy(FRAMES.transpose(0, 3, 1, 2).copy()), (1,))[1][:-1]
    loss = np.array(
        [
            float(training_loss(torch.stack([mask, 1 - mask])[None], each[None], ObjectiveConfig()))
            for mask, each in zip(masks[:-1], flow, strict=True)
        ]
    )
    kept = exists(clips_of(), 1)[:-1]
    assert loss[~kept].sum() > 0.3 * loss.sum()  # 3 of 23 pairs
    assert loss[~kept].min() > loss[kept].max()


def test_flow_from_files_is_not_asked_for_across_a_cut(clips_of, tmp_path):
    folder = tmp_path / "flow1" / "film"
    folder.mkdir(parents=True)
    estimated = vectors(clips_of("estimated"), 1)
    for number in set(range(23)) - {begin - 1 for begin in BEGINS}:
        (folder / f"{number:05d}.flo").write_bytes(encode_flo(decode_flow(estimated[number])))
    clips = clips_of(files=str(tmp_path / "flow{gap}"), gaps=(1,))
    assert vectors(clips, 1).any((1, 2, 3)).tolist() == [*(np.diff(SHOT) == 0), False]


def test_a_video_of_single_frames_teaches_nothing(stages, tmp_path):
    folder = tmp_path / "videos" / "slides"
    folder.mkdir(parents=True)
    for number, begin in enumerate(BEGINS):
        cv2.imwrite(str(folder / f"{number}.png"), FRAMES[begin][..., ::-1])
    (outcome,) = stages.run(stages.config(frames=True))
    assert (outcome.status, outcome.num_pairs) == ("quarantined", 0)
    assert outcome.reason == "slides has a cut between all its frames, so there is no motion to train on"
