"""The per-camera network, or *student*: a small U-Net that segments the frames of one static camera.

It sees a frame and its difference from the background of the same view (`views.py`). It therefore needs few training
frames, and also finds kinds of objects that they do not show. It is trained on motion pseudo-labels
(`pseudo_label_training.py`), or distilled from a given model (`distillation.py`).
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

from gwm.extras.recordings.algorithms.cameras.views import (
    Frame,
    gain_and_difference,
    nearest_views,
    thumbnail,
)
from gwm_model.cores import in_lists, on_all_cores
from gwm_model.networks.small_unet import SmallUNet
from gwm_model.postprocessing.components import around
from gwm_model.scene.alignment import alignment, warped

Probability = Float[np.ndarray, "h w"]
Window = tuple[slice, slice]
"""Rows and columns of a frame."""

WHOLE_FRAME: Window = slice(None), slice(None)
WIDTHS = (16, 24, 32, 48)
"""The number of channels at each level of the U-Net."""
CONFIDENT_PROBABILITY = 0.8
"""A pixel with a higher probability is confident."""
MIN_CONFIDENT_PX = 4
"""A connected component of a mask is removed unless it has this many confident pixels."""
MIN_CONFIDENT_SHARE = 0.25
"""For a student that was trained on pseudo-labels, this share of the component's pixels must also be confident."""
MAX_CALIBRATION_SHIFT = 2.0
"""Calibration lowers the logits by at most this much, or a single error could make a student miss everything."""
CPU_RUN_FRAMES = 16
"""On a CPU, one core takes this many consecutive frames, and computes only the first of them whole."""
GPU_BATCH_FRAMES = 64
"""On a GPU, this many whole frames make a batch."""
NOISE_LEVELS = 6
"""A pixel has changed if it differs by more than this many of 255 levels."""
CONTEXT_PX = 20
"""The network is run on this margin around changed pixels, and its result is used within half of the margin."""


def resize_for_student(image: np.ndarray, size_px: Sequence[int]) -> np.ndarray:
    """Resizes an image in bilinear steps of at most about 2. These skip no pixel, and are far faster than averaging."""
    while min(np.divide(image.shape[:2], size_px)) > 2.2:
        image = cv2.resize(image, None, fx=0.5, fy=0.5)
    return np.asarray(cv2.resize(image, size_px[::-1]))


class Student(nn.Module):
    """Predicts foreground logits for the frames of one camera, at the size of its stored backgrounds."""

    def __init__(self, backgrounds: UInt8[Tensor, "V 3 h w"], camera: Float[Tensor, " 2"] | None = None):
        """Builds an untrained student, always with the same initial weights.

        Args:
            backgrounds: the background image of each of the camera's views.
            camera: the zoom at which its pseudo-labels were made, and 1 if the camera shakes, else 0. A distilled
                student has none.
        """
        super().__init__()
        self.backgrounds: Tensor
        self.camera: Tensor | None
        self.register_buffer("backgrounds", backgrounds)
        self.register_buffer("camera", camera)
        self.zoom = 1.0 if camera is None else float(camera[0])
        self.shakes = camera is not None and bool(camera[1])
        with torch.random.fork_rng([]):
            torch.default_generator.manual_seed(0)
            self.network = SmallUNet(6, 4, WIDTHS).to(memory_format=torch.channels_last)
        self._min_confident_share = 0.0 if camera is None else MIN_CONFIDENT_SHARE
        self._background_images = backgrounds.permute(0, 2, 3, 1).contiguous().numpy()
        self.views = np.stack([thumbnail(background) for background in backgrounds.numpy()])

    @classmethod
    def from_state_dict(cls, state: Mapping[str, Tensor]) -> Self:
        """Builds a student from its stored tensors, ready for inference."""
        student = cls(state["backgrounds"], state.get("camera"))
        student.load_state_dict(state)
        return student.eval()

    def inputs(self, frames: Sequence[Frame], window: Window = WHOLE_FRAME) -> Float[Tensor, "B 6 h w"]:
        """Builds the network's input for a window of each frame.

        Three channels have the frame, made as bright as the background of its view, and three their difference.
        """
        views, gains = self._match_views(frames)
        stacks = []
        for frame, view in zip(frames, views, strict=True):
            background = self._aligned_background(frame, view)
            stacks.append(np.stack([*frame[:, *window], *cv2.split(background[window])]))
        device = self.backgrounds.device
        maps = torch.from_numpy(np.stack(stacks)).to(device).float()
        # All of this works in place, on views of `maps`.
        colours = maps[:, :3].mul_(torch.from_numpy(gains).to(device)[:, None, None, None])
        maps[:, 3:].sub_(colours).div_(-32).clamp_(-2, 2)
        colours.div_(64).sub_(2)
        return maps.contiguous(memory_format=torch.channels_last)

    def _match_views(self, frames: Sequence[Frame]) -> tuple[np.ndarray, np.ndarray]:
        """Returns each frame's view and brightness gain. Each kind of student keeps the rule it was trained with."""
        thumbnails = np.stack([thumbnail(frame) for frame in frames])
        if self.camera is not None:
            return nearest_views(thumbnails, self.views)
        gains, differences = gain_and_difference(thumbnails[:, None], self.views[None])
        views = differences.argmin(1)
        return views, gains[np.arange(len(frames)), views]

    def _aligned_background(self, frame: Frame, view: int) -> np.ndarray:
        """Returns a view's background, warped onto the frame if the camera shakes and the two can be aligned."""
        background = self._background_images[view]
        homography = alignment(background, cv2.merge([*frame])) if self.shakes else None
        return np.asarray(background if homography is None else warped(background, homography))

    def forward(self, inputs: Float[Tensor, "B 6 h w"]) -> Float[Tensor, "B h w"]:
        """Returns the foreground logit of each pixel. The height and the width must be even."""
        return F.pixel_shuffle(self.network(inputs), 2)[:, 0]

    @torch.no_grad()
    def calibrate(self, empty_inputs: Sequence[Float[Tensor, "6 h w"]]) -> None:
        """Lowers the output's bias, within a limit, until no pixel is confident in these inputs without any object."""
        peak = torch.stack([self(inputs[None].float()).max() for inputs in empty_inputs]).max()
        excess = peak - math.log(CONFIDENT_PROBABILITY / (1 - CONFIDENT_PROBABILITY))
        self.network.get_parameter("output.bias").sub_(excess.clamp(0, MAX_CALIBRATION_SHIFT))

    def predict(self, frames: Sequence[Frame]) -> list[Probability]:
        """Returns the foreground probability of consecutive frames of any size, at the student's size."""
        resized = map(self._resize_frame, frames)
        if self.backgrounds.device.type == "cpu":
            batches = on_all_cores(self._incremental_probability, in_lists(resized, CPU_RUN_FRAMES))
        else:
            batches = map(self.probability, in_lists(resized, GPU_BATCH_FRAMES))
        return [probability for batch in batches for probability in batch]

    def probability(self, frames: Sequence[Frame]) -> list[Probability]:
        """Returns the foreground probability of frames at the student's size, without unconfident components."""
        return [
            _drop_faint_components(raw, self._min_confident_share) for raw in self._raw_probability(frames)
        ]

    def _resize_frame(self, frame: Frame) -> Frame:
        return np.stack([resize_for_student(plane, self._background_images.shape[1:3]) for plane in frame])

    @torch.inference_mode()
    def _raw_probability(
        self, frames: Sequence[Frame], window: Window = WHOLE_FRAME
    ) -> Float[np.ndarray, "B h w"]:
        """Runs the network on a window of each frame, without any postprocessing."""
        return np.asarray(self(self.inputs(frames, window)).sigmoid().cpu().numpy())

    def _incremental_probability(self, frames: Sequence[Frame]) -> list[Probability]:
        """Approximates `probability` for consecutive frames: the network is rerun only where pixels have changed."""
        reference = frames[0].copy()  # at each pixel, the frame from which `raw` was computed
        (raw,) = self._raw_probability(frames[:1])
        probabilities = [_drop_faint_components(raw, self._min_confident_share)]
        for frame in frames[1:]:
            changed = _changed_pixels(frame, reference)
            if changed.any():
                context = _align_to_stride(around(changed, CONTEXT_PX))
                updated = around(changed, CONTEXT_PX // 2)
                recomputed = np.empty_like(raw)
                recomputed[context] = self._raw_probability([frame], context)[0]
                raw[updated] = recomputed[updated]
                reference[:, *updated] = frame[:, *updated]
            probabilities.append(_drop_faint_components(raw, self._min_confident_share))
        return probabilities


def _changed_pixels(frame: Frame, reference: Frame) -> Bool[np.ndarray, "h w"]:
    """Marks the pixels that differ by more than noise. The threshold is lower in a dark image, which has less noise."""
    difference = cv2.blur(cv2.absdiff(frame, reference).max(0), (3, 3))
    return np.asarray(difference > min(NOISE_LEVELS, int(reference.max()) // 32))


def _align_to_stride(window: Window) -> Window:
    """Widens a window to whole cells of the network's deepest level."""
    stride = 2 ** len(WIDTHS)
    rows, columns = (
        slice(span.start // stride * stride, math.ceil(span.stop / stride) * stride) for span in window
    )
    return rows, columns


def _drop_faint_components(raw: Probability, min_confident_share: float) -> Probability:
    """Returns a copy in which the foreground's components with too few confident pixels are set to 0."""
    probability = raw.copy()
    foreground_box = probability[around(probability > 0.5)]  # a view, so changes reach `probability`
    if foreground_box.size:
        num_labels, labels = cv2.connectedComponents((foreground_box > 0.5).view(np.uint8))
        required_px = np.maximum(MIN_CONFIDENT_PX, min_confident_share * np.bincount(labels.ravel()))
        confident_px = np.bincount(labels[foreground_box > CONFIDENT_PROBABILITY], minlength=num_labels)
        is_faint = confident_px < required_px
        foreground_box[is_faint[labels] & (labels > 0)] = 0.0
    return probability
