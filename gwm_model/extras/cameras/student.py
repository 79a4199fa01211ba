"""The student: a small network that makes the masks of one fixed camera.

It sees a frame and its difference from the background of the same view, so it needs few frames to learn from, and also
finds things that it was not shown. Its teacher is the labeller (`teaching.py`), or a given model (`distillation.py`).
"""

import math
from collections.abc import Mapping, Sequence
from typing import Self

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float, UInt8
from torch import Tensor, nn
from torch.nn import functional as F

from gwm_model.cores import in_lists, on_all_cores
from gwm_model.extras.cameras.views import Frame, compared, nearest_views, thumbnail
from gwm_model.inference.postprocess import NetworkOutput
from gwm_model.networks.small_unet import SmallUNet
from gwm_model.postprocessing.components import around
from gwm_model.scene.background import alignment, warped

Probability = Float[np.ndarray, "h w"]
Window = tuple[slice, slice]

WHOLE: Window = slice(None), slice(None)
WIDTHS = (16, 24, 32, 48)
SURE, FEWEST_SURE_PX, SURE_SHARE = 0.8, 4, 0.25
MOST_LOWERED = 2.0
"""Calibration takes at most so much off the logits, or one error could blind a student."""
RUN_FRAMES, GPU_FRAMES = 16, 64
NOISE_LEVELS, MARGIN_PX = 6, 20
"""The network sees so much around a change, and the inner half of that is renewed."""


def resized(picture: np.ndarray, size_px: Sequence[int]) -> np.ndarray:
    """A picture at a student's size. Down to a half, bilinear sampling misses no pixel, and is far faster."""
    while min(np.divide(picture.shape[:2], size_px)) > 2.2:
        picture = cv2.resize(picture, None, fx=0.5, fy=0.5)
    return np.asarray(cv2.resize(picture, size_px[::-1]))


class Student(nn.Module):
    """Frames at the size of its backgrounds -> the object's logits."""

    def __init__(self, backgrounds: UInt8[Tensor, "V 3 h w"], camera: Float[Tensor, " 2"] | None = None):
        """A student of the direct way knows its `camera`: the zoom of its teacher, and whether it shakes."""
        super().__init__()
        self.backgrounds: Tensor
        self.camera: Tensor | None
        self.register_buffer("backgrounds", backgrounds)
        self.register_buffer("camera", camera)
        self.zoom, self.shakes = (1.0, False) if camera is None else (float(camera[0]), bool(camera[1]))
        with torch.random.fork_rng([]):
            torch.default_generator.manual_seed(0)
            self.network = SmallUNet(6, 4, WIDTHS).to(memory_format=torch.channels_last)
        self._sure_share = 0.0 if camera is None else SURE_SHARE
        self._pictures = backgrounds.permute(0, 2, 3, 1).contiguous().numpy()
        self.views = np.stack([*map(thumbnail, backgrounds.numpy())])

    @classmethod
    def of(cls, state: Mapping[str, Tensor]) -> Self:
        """The student that has this state_dict."""
        student = cls(state["backgrounds"], state.get("camera"))
        student.load_state_dict(state)
        return student.eval()

    def inputs(self, frames: Sequence[Frame], window: Window = WHOLE) -> Float[Tensor, "B 6 h w"]:
        """Each frame, as bright as the background that is most like it, and their difference."""
        thumbnails, device = np.stack([*map(thumbnail, frames)]), self.backgrounds.device
        if self.camera is None:
            gains, differences = compared(thumbnails[:, None], self.views[None])
            views = differences.argmin(1)
            gains = gains[np.arange(len(frames)), views]
        else:
            views, gains = nearest_views(thumbnails, self.views)
        pairs = (
            np.stack([*frame[:, *window], *cv2.split(self._behind(frame, view)[window])])
            for frame, view in zip(frames, views, strict=True)
        )
        maps = torch.from_numpy(np.stack([*pairs])).to(device).float()
        pixels = maps[:, :3].mul_(torch.from_numpy(gains).to(device)[:, None, None, None])
        maps[:, 3:].sub_(pixels).div_(-32).clamp_(-2, 2)
        pixels.div_(64).sub_(2)
        return maps.contiguous(memory_format=torch.channels_last)

    def _resized(self, frame: Frame) -> Frame:
        return np.stack([resized(plane, self._pictures.shape[1:3]) for plane in frame])

    def _behind(self, frame: Frame, view: int) -> np.ndarray:
        shift = alignment(self._pictures[view], cv2.merge([*frame])) if self.shakes else None
        return np.asarray(self._pictures[view] if shift is None else warped(self._pictures[view], shift))

    def forward(self, inputs: Float[Tensor, "B 6 h w"]) -> Float[Tensor, "B h w"]:
        """The logits; both sides are even."""
        return F.pixel_shuffle(self.network(inputs), 2)[:, 0]

    @torch.no_grad()
    def calibrate(self, empty: Sequence[Float[Tensor, "6 h w"]]) -> None:
        """Lowers the logits until it is sure of no pixel in these `inputs`, which show no object."""
        peak = torch.stack([self(each[None].float()).max() for each in empty]).max()
        excess = peak - math.log(SURE / (1 - SURE))
        self.network.get_parameter("output.bias").sub_(excess.clamp(0, MOST_LOWERED))

    def predict(self, frames: Sequence[Frame]) -> list[NetworkOutput]:
        """As `ObjectFinder.predict`, for frames in their order; on a CPU, each core follows a run of them."""
        on_cpu = self.backgrounds.device.type == "cpu"
        runs = in_lists(map(self._resized, frames), RUN_FRAMES if on_cpu else GPU_FRAMES)
        return [
            NetworkOutput(torch.empty(0), torch.empty(0), torch.from_numpy(own))
            for some in (on_all_cores(self._follow, runs) if on_cpu else map(self.probability, runs))
            for own in some
        ]

    def probability(self, frames: Sequence[Frame]) -> list[Probability]:
        """The object's probability in each frame."""
        return [_without_faint_pieces(raw, self._sure_share) for raw in self._raw(frames)]

    @torch.inference_mode()
    def _raw(self, frames: Sequence[Frame], window: Window = WHOLE) -> Float[np.ndarray, "B h w"]:
        return np.asarray(self(self.inputs(frames, window)).sigmoid().cpu().numpy())

    def _follow(self, frames: Sequence[Frame]) -> list[Probability]:
        """`probability`, computed only where a frame differs from what the network saw there last."""
        seen, (raw,) = frames[0].copy(), self._raw(frames[:1])
        probabilities = [_without_faint_pieces(raw, self._sure_share)]
        for frame in frames[1:]:
            if (changed := _changed(frame, seen)).any():
                renewed, window = around(changed, MARGIN_PX // 2), _aligned(around(changed, MARGIN_PX))
                fresh = np.empty_like(raw)
                (fresh[window],) = self._raw([frame], window)
                raw[renewed], seen[:, *renewed] = fresh[renewed], frame[:, *renewed]
            probabilities.append(_without_faint_pieces(raw, self._sure_share))
        return probabilities


def _changed(frame: Frame, seen: Frame) -> Bool[np.ndarray, "h w"]:
    """The pixels that differ by more than noise; a dark picture has less of that."""
    difference = cv2.blur(cv2.absdiff(frame, seen).max(0), (3, 3))
    return np.asarray(difference > min(NOISE_LEVELS, int(seen.max()) // 32))


def _aligned(window: Window) -> Window:
    """The window, widened to whole cells of the network's deepest level."""
    cell = 2 ** len(WIDTHS)
    rows, columns = (slice(each.start // cell * cell, -(-each.stop // cell) * cell) for each in window)
    return rows, columns


def _without_faint_pieces(raw: Probability, sure_share: float) -> Probability:
    """A copy without the pieces of which the student is hardly sure."""
    own = raw.copy()
    if (part := own[around(own > 0.5)]).size:
        count, pieces = cv2.connectedComponents((part > 0.5).view(np.uint8))
        fewest = np.maximum(FEWEST_SURE_PX, sure_share * np.bincount(pieces.ravel()))
        is_faint = np.bincount(pieces[part > SURE], minlength=count) < fewest
        part[is_faint[pieces] & (pieces > 0)] = 0.0
    return own
