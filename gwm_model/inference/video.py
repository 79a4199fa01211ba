"""The masks of a video's frames. Jobs, scoring and the Python interface all make them with `predict_video`."""

from collections.abc import Sequence
from itertools import groupby

from gwm_model.detector.interface import ModelOutput
from gwm_model.flow.shots import find_shots
from gwm_model.images import Image
from gwm_model.inference.keyframes import carried_outputs, predict_keyframes
from gwm_model.inference.predictor import Features, VideoPredictor, Watched
from gwm_model.inference.video_decision import FrameFlow, VideoDecision
from gwm_model.postprocessing.carrying import FrameMotion


def predict_video(
    predictor: VideoPredictor,
    frames: Sequence[Image],
    *,
    sizes_px: Sequence[tuple[int, int]] = (),
    decisions: Sequence[VideoDecision] = (),
    motion: FrameMotion | None = None,
    flow: FrameFlow | None = None,
    features: Features = "none",
    within: Watched = (),
) -> Sequence[ModelOutput]:
    """Returns an output for `postprocess` for each of some downscaled frames.

    Args:
        predictor: the model.
        frames: frames of one video.
        sizes_px: their original sizes, if only their masks are wanted, as in `Predictor.predict_masks`.
        decisions: that of each frame's shot, for a model that `needs_anchors`.
        motion: the frames' motion, if the network is to see only keyframes.
        flow: as in `VideoPredictor.predict`; not with keyframes.
        features: likewise.
        within: each frame's region of interest.
    """
    if motion is not None:
        of_keyframes = predict_keyframes(predictor, motion, frames)
        has_region = any(region is not None for region in within)
        return carried_outputs(motion, of_keyframes, frames, predictor.refine, has_region=has_region)
    decisions = decisions or [VideoDecision.second_region(predictor.device)] * len(frames)
    outputs: list[ModelOutput] = []
    for _, of_shot in groupby(decisions, id):
        shot = slice(len(outputs), len(outputs) + len([*of_shot]))
        options = {
            "decision": decisions[shot.start],
            "flow": None if flow is None else (flow[0][shot], flow[1][shot]),
            "features": features,
            "within": within[shot],
        }
        if sizes_px:
            outputs += predictor.predict_masks(frames[shot], sizes_px[shot], **options)
        else:
            outputs += predictor.predict(frames[shot], **options)  # type: ignore[arg-type]
    return outputs


def decide_shots(
    predictor: VideoPredictor, frames: Sequence[Image], anchor_frames: int
) -> list[VideoDecision]:
    """Splits a video at its cuts; returns for each frame which regions are the object in its shot."""
    decisions: list[VideoDecision] = []
    for shot in find_shots(frames, anchor_frames):
        decision = predictor.decide_by_anchors([frames[index] for index in shot.anchors])
        decisions += [decision] * len(frames[shot.frames])
    return decisions
