"""Chooses the size at which the network sees each training frame: in about the frame's own shape, as in inference."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from math import log

import torch

from gwm.formats.flow_reader import FrameReader
from gwm.io.listing import in_order
from gwm_model.bars import WHOLE, Content, find_content
from gwm_model.config import ObjectiveConfig
from gwm_model.images import Image, InputSize, anchor_positions
from gwm_model.networks.segmenter import Segmenter
from gwm_model.stills import SHAPES, input_size

SHAPES_COMPARED = 15
"""The usual shape is the median of this many frames."""
MAX_STRETCH = 1.2
"""A frame is stretched to the usual shape by at most this factor, since only frames of one shape share a batch."""
MAX_SHAPES = len(SHAPES) + 1
"""Frames have the usual shape, or one of those of still images."""

Size = tuple[int, int]
"""A height and a width."""


@dataclass(frozen=True, slots=True)
class FrameShapes:
    """The sizes of a training's inputs and masks."""

    usual_input: Size
    usual_mask: Size
    inputs: InputSize | None
    """The rule for frames of another shape; None if all frames are stretched to the usual one."""

    @staticmethod
    def of(reader: FrameReader, segmenter: Segmenter, objective: ObjectiveConfig) -> "FrameShapes":
        """Returns the shapes for a flow dataset. The paper's code has one size for all frames."""
        if objective.is_published and segmenter.residual_head is None:
            return FrameShapes(segmenter.input_size(), output_size(segmenter), None)
        sizes = []
        for frame_id in anchor_positions(reader.flow.num_frames, SHAPES_COMPARED):
            image, _ = reader.read_image(frame_id)
            height_px, width_px = find_content(image).crop(image).shape[:2]
            sizes.append(segmenter.inputs().for_image(height_px, width_px))
        usual = sorted(sizes)[len(sizes) // 2]
        # With overlapping patches, the masks' size is not proportional to the input's.
        is_proportional = segmenter.config.backbone.patch_stride_px is None
        return FrameShapes(
            usual, output_size(segmenter, usual), segmenter.inputs() if is_proportional else None
        )

    def input_size(self, picture: Image) -> Size:
        """Returns the network's input size for a frame without its letterboxing."""
        height_px, width_px = picture.shape[:2]
        stretch = (height_px / width_px) / (self.usual_input[0] / self.usual_input[1])
        if self.inputs is None or abs(log(stretch)) <= log(MAX_STRETCH):
            return self.usual_input
        return input_size(self.inputs, height_px, width_px, SHAPES)

    def mask_size(self, input_size: Size) -> Size:
        """Returns the size of the network's masks for an input size."""
        sides = zip(input_size, self.usual_mask, self.usual_input, strict=True)
        height, width = (side_px * usual_cells // usual_px for side_px, usual_cells, usual_px in sides)
        return height, width


class ShardShapes:
    """Gives each frame the input size of its shard's middle frame, so that few reads suffice to plan all batches."""

    def __init__(self, reader: FrameReader, shapes: FrameShapes, objective: ObjectiveConfig) -> None:
        self._reader = reader
        self._shapes = shapes
        self._objective = objective
        self._size_of_shard = cache(self._read_size)

    def input_size(self, frame_id: int) -> Size:
        """Returns the network's input size for a frame."""
        return self._size_of_shard(self._reader.shard_of(frame_id))

    def mask_size(self, frame_id: int) -> Size:
        """Returns the size of the network's masks for a frame."""
        return self._shapes.mask_size(self.input_size(frame_id))

    def input_sizes(self, ids: Sequence[int], num_threads: int) -> list[Size]:
        """Returns the input sizes of many frames, whose shards are read in parallel."""
        shards = [self._reader.shard_of(frame_id) for frame_id in ids]
        distinct = [*dict.fromkeys(shards)]
        sizes = dict(zip(distinct, in_order(self._size_of_shard, distinct, num_threads), strict=True))
        return [sizes[shard] for shard in shards]

    def _read_size(self, shard: int) -> Size:
        if self._shapes.inputs is None:
            return self._shapes.usual_input
        reader = self._reader
        middle_id = reader.first_ids[shard] + reader.flow.index.num_rows[shard] // 2
        image, _ = reader.read_image(int(middle_id))
        return self._shapes.input_size(content_to_keep(image, self._objective).crop(image))


def content_to_keep(image: Image, objective: ObjectiveConfig) -> Content:
    """Returns the part of a frame inside any letterboxing; the published objective keeps the whole frame."""
    return WHOLE if objective.is_published else find_content(image)


@torch.no_grad()
def output_size(segmenter: Segmenter, size: Size | None = None) -> Size:
    """Returns the height and width of the segmenter's logits for an input size, by default its own."""
    device = next(segmenter.parameters()).device
    height_px, width_px = size or segmenter.input_size()
    logits, _ = segmenter.forward_resized(torch.zeros(1, 3, height_px, width_px, device=device))
    return logits.shape[2], logits.shape[3]
