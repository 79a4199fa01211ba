"""Preprocessed frames as tensors, and those that a training keeps on its GPU, so that a step copies nothing there."""

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from gwm.training.sample_cache import CachedFrame
from gwm_model.devices.transfer import upload

MEMORY_SHARE = 0.25
"""Frames may take this share of a GPU's memory, which on an L4 holds 4,500 of the default network's."""


@dataclass(frozen=True, slots=True)
class DeviceFrame:
    """A `CachedFrame` whose maps are tensors."""

    image: Tensor
    flow: Tensor
    pseudo_label: Tensor
    features: list[Tensor]
    has_flow: npt.NDArray[np.bool_]

    @staticmethod
    def of(sample: CachedFrame, device: torch.device) -> "DeviceFrame":
        """Starts to copy a frame to a GPU. For the CPU, it shares the frame's memory."""
        arrays: list[np.ndarray] = [sample.image, sample.flow, sample.pseudo_label, *sample.features]
        image, flow, pseudo_label, *features = (
            torch.from_numpy(array) if device.type == "cpu" else upload([array], device)[0]
            for array in arrays
        )
        return DeviceFrame(image, flow, pseudo_label, features, sample.has_flow)


class KeptFrames(dict[int, DeviceFrame]):
    """The first frames that fit a GPU, by their ids. A CPU keeps none, because it has the cache of its disk."""

    def __init__(self, device: torch.device) -> None:
        super().__init__()
        self._device = device
        self._free_bytes = 0.0
        if device.type != "cpu":
            self._free_bytes = MEMORY_SHARE * torch.cuda.mem_get_info(device)[1]

    def add(self, frame_id: int, sample: CachedFrame) -> DeviceFrame:
        """Returns a frame on the device, and keeps it if there is room."""
        frame = DeviceFrame.of(sample, self._device)
        num_bytes = sum(array.nbytes for array in sample.arrays())
        if num_bytes <= self._free_bytes:
            self._free_bytes -= num_bytes
            self[frame_id] = frame
        return frame
