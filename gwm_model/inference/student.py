"""The student: a small network that stands in for the full model on one part of one video.

It sees a frame and its difference from the background of the same view, so it needs few frames to learn from, and also
finds things that it was not shown. `learning/distillation.py` teaches and checks it.
"""

from collections.abc import Mapping, Sequence
from typing import Self

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float, UInt8
from torch import Tensor, nn
from torch.nn import functional as F

from gwm_model.cores import on_all_cores
from gwm_model.networks.small_unet import SmallUNet
from gwm_model.postprocessing.components import around
from gwm_model.postprocessing.postprocess import NetworkOutput

Frame = UInt8[np.ndarray, "3 h w"]
Thumbnail = Float[np.ndarray, " N"]
Probability = Float[np.ndarray, "h w"]
Window = tuple[slice, slice]

WHOLE: Window = slice(None), slice(None)
WIDTHS = (16, 24, 32, 48)
SURE, FEWEST_SURE_PX = 0.8, 4
RUN_FRAMES, GPU_FRAMES = 16, 64
NOISE_LEVELS, MARGIN_PX = 6, 20
"""The network sees so much around a change, and the inner half of that is renewed."""
THUMBNAIL_PX = 32
BLACK_LEVELS = 4.0
"""Added to both sides of a ratio of brightness, so that noise in the dark does not decide it."""


def thumbnail(frame: Frame) -> Thumbnail:
    """A few grey values, by which views are told apart."""
    small = cv2.resize(frame[1], (THUMBNAIL_PX, THUMBNAIL_PX), interpolation=cv2.INTER_AREA)
    return np.asarray(small.ravel() + BLACK_LEVELS, np.float32)


def compared(
    own: Float[np.ndarray, "*B N"], other: Float[np.ndarray, "*B N"]
) -> tuple[Float[np.ndarray, "*B"], Float[np.ndarray, "*B"]]:
    """The gain that makes a thumbnail as bright as another, and their median difference then, by its contrast."""
    gain = np.median(other / own, -1)
    difference = np.median(abs(gain[..., None] * own - other), -1)
    return gain, difference / (other.std(-1) + BLACK_LEVELS)


class Student(nn.Module):
    """Frames at the size of its backgrounds -> the object's logits."""

    def __init__(self, backgrounds: UInt8[Tensor, "V 3 h w"]):
        super().__init__()
        self.backgrounds: Tensor
        self.register_buffer("backgrounds", backgrounds)
        self.network = SmallUNet(6, 4, WIDTHS).to(memory_format=torch.channels_last)
        self._views = np.stack([*map(thumbnail, backgrounds.numpy())])

    @classmethod
    def of(cls, state: Mapping[str, Tensor]) -> Self:
        """The student that has this state_dict."""
        with torch.random.fork_rng([]):
            student = cls(state["backgrounds"])
        student.load_state_dict(state)
        return student.eval()

    def inputs(self, frames: Sequence[Frame], window: Window = WHOLE) -> Float[Tensor, "B 6 h w"]:
        """Each frame, as bright as the background that is most like it, and their difference."""
        gains, differences = compared(np.stack([*map(thumbnail, frames)])[:, None], self._views[None])
        views, device = differences.argmin(1), self.backgrounds.device
        gain = torch.from_numpy(gains[np.arange(len(frames)), views]).to(device)
        pixels = torch.from_numpy(np.stack([each[:, *window] for each in frames])).to(device)
        pixels = pixels * gain[:, None, None, None]
        change = pixels - self.backgrounds[:, :, *window][torch.from_numpy(views).to(device)]
        maps = torch.cat([pixels.div_(64).sub_(2), change.div_(32).clamp_(-2, 2)], 1)
        return maps.contiguous(memory_format=torch.channels_last)

    def forward(self, inputs: Float[Tensor, "B 6 h w"]) -> Float[Tensor, "B h w"]:
        """The logits; both sides are even."""
        return F.pixel_shuffle(self.network(inputs), 2)[:, 0]

    def predict(self, frames: Sequence[Frame]) -> list[NetworkOutput]:
        """As `ObjectFinder.predict`, for frames in their order; on a CPU, each core follows a run of them."""
        on_cpu = self.backgrounds.device.type == "cpu"
        size = RUN_FRAMES if on_cpu else GPU_FRAMES
        runs = [frames[first : first + size] for first in range(0, len(frames), size)]
        return [
            NetworkOutput(torch.empty(0), torch.empty(0), torch.from_numpy(own))
            for some in (on_all_cores(self._follow, runs) if on_cpu else map(self.probability, runs))
            for own in some
        ]

    def probability(self, frames: Sequence[Frame]) -> list[Probability]:
        """The object's probability in each frame."""
        return [*map(_without_faint_pieces, self._raw(frames))]

    @torch.inference_mode()
    def _raw(self, frames: Sequence[Frame], window: Window = WHOLE) -> Float[np.ndarray, "B h w"]:
        return np.asarray(self(self.inputs(frames, window)).sigmoid().cpu().numpy())

    def _follow(self, frames: Sequence[Frame]) -> list[Probability]:
        """`probability`, computed only where a frame differs from what the network saw there last."""
        seen, (raw,) = frames[0].copy(), self._raw(frames[:1])
        probabilities = [_without_faint_pieces(raw)]
        for frame in frames[1:]:
            if (changed := _changed(frame, seen)).any():
                renewed, window = around(changed, MARGIN_PX // 2), _aligned(around(changed, MARGIN_PX))
                fresh = np.empty_like(raw)
                (fresh[window],) = self._raw([frame], window)
                raw[renewed], seen[:, *renewed] = fresh[renewed], frame[:, *renewed]
            probabilities.append(_without_faint_pieces(raw))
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


def _without_faint_pieces(raw: Probability) -> Probability:
    """A copy without the pieces of which the student is nowhere sure."""
    own = raw.copy()
    if (part := own[around(own > 0.5)]).size:
        count, pieces = cv2.connectedComponents((part > 0.5).view(np.uint8))
        is_faint = np.bincount(pieces[part > SURE], minlength=count) < FEWEST_SURE_PX
        part[is_faint[pieces] & (pieces > 0)] = 0.0
    return own
