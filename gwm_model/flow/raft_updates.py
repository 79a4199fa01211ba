"""RAFT's update block, computed at all cells, or only at those whose flow still changes.

Most of a frame settles within a few updates, while a small, fast object needs all twelve. A CPU saves time by that, and
a GPU does not. Values are matrices with one row for each active cell. A cell is a pixel at 1/8 of the size.
"""

from collections.abc import Sequence
from copy import deepcopy
from typing import Any

import torch
from jaxtyping import Bool, Float, Int
from torch import Tensor, nn
from torch.nn import functional as F

Shares = tuple[Float[Tensor, "M G"], Float[Tensor, "M C"]]
"""The terms of the context features in a GRU's gates and in its candidate state, for all cells."""
DENSE_SHARE = 0.75
"""With a larger share of active cells, as in a time-lapse, it is faster to convolve all than to gather neighbours."""


def as_rows(maps: Float[Tensor, "P C h w"]) -> Float[Tensor, "M C"]:
    """Returns a batch of maps as a matrix with one row for each cell."""
    return maps.permute(0, 2, 3, 1).reshape(-1, maps.shape[1])


class Cells:
    """The cells of a batch of pairs, all of which are updated."""

    def __init__(self, num_pairs: int, height: int, width: int):
        self.active: Int[Tensor, " N"] | slice = slice(None)
        """The rows of the active cells, among those of all cells."""
        self._shape = num_pairs, height, width

    def as_maps(self, values: Float[Tensor, "M C"]) -> Float[Tensor, "P C h w"]:
        """Returns the values of all cells as a batch of maps, with channels last."""
        return values.reshape(*self._shape, -1).permute(0, 3, 1, 2)

    def through(self, layers: nn.Module, values: Float[Tensor, "N C"]) -> Float[Tensor, "N D"]:
        """Applies a convolution, an activation, or a sequence of these, to the active cells."""
        if isinstance(layers, nn.Conv2d):
            num_padded = layers.in_channels - values.shape[1]
            return self._convolved(layers, F.pad(values, (0, num_padded)) if num_padded else values)
        if not isinstance(layers, nn.Sequential):
            return torch.as_tensor(layers(values))
        for layer in layers:
            values = self.through(layer, values)
        return values

    def _convolved(self, convolution: nn.Conv2d, values: Float[Tensor, "N C"]) -> Float[Tensor, "N D"]:
        return as_rows(convolution(self.as_maps(values)))


class SettlingCells(Cells):
    """Cells of which only the active ones are updated. At first, all are active.

    A convolution also reads the neighbours of an active cell. Inactive ones keep the input that they last gave it.
    """

    def __init__(self, num_pairs: int, height: int, width: int):
        super().__init__(num_pairs, height, width)
        self._inputs: dict[nn.Conv2d, Tensor] = {}
        """Each convolution's input at all cells, after one row of zeros that stands for its padding."""

    def activate_around(self, is_changing: Bool[Tensor, " N"], reach: int) -> bool:
        """Activates only the cells within `reach` of a changing one; returns whether there is any."""
        marks = torch.zeros(self._shape, device=is_changing.device)
        marks.view(-1)[self.active] = is_changing.float()
        is_near = F.max_pool2d(marks, 2 * reach + 1, stride=1, padding=reach)
        self.active = is_near.flatten().nonzero()[:, 0]
        return len(self.active) > 0

    def _convolved(self, convolution: nn.Conv2d, values: Float[Tensor, "N C"]) -> Float[Tensor, "N D"]:
        if isinstance(self.active, slice):
            self._inputs[convolution] = F.pad(values, (0, 0, 1, 0))
        else:
            self._inputs[convolution][1:][self.active] = values
        inputs = self._inputs[convolution]
        if len(values) > DENSE_SHARE * len(inputs):
            return super()._convolved(convolution, inputs[1:])[self.active]
        neighbourhoods = F.embedding(self._neighbours(convolution.kernel_size, values.device), inputs)
        weight = convolution.weight.permute(0, 2, 3, 1)
        return F.linear(neighbourhoods.flatten(1), weight.flatten(1), convolution.bias)

    def _neighbours(self, kernel_px: Sequence[int], device: torch.device) -> Int[Tensor, "N i j"]:
        """Returns the rows of a convolution's inputs that a kernel of this size covers at each active cell."""
        height, width = kernel_px
        numbers = torch.arange(1, torch.Size(self._shape).numel() + 1, device=device)
        padded = F.pad(numbers.view(self._shape), (width // 2, width // 2, height // 2, height // 2))
        windows = padded.unfold(1, height, 1).unfold(2, width, 1)
        return windows.flatten(0, 2)[self.active]


class UpdateBlock:
    """Torchvision's update block of RAFT, for the active cells."""

    def __init__(self, network: Any, channel_multiple: int):
        """Its convolutions get further channels of zeros, up to a multiple of `channel_multiple`."""
        block = network.update_block
        self._encoder: Any = _aligned(block.motion_encoder, channel_multiple)
        flow_head = nn.Sequential(block.flow_head.conv1, nn.ReLU(inplace=True), block.flow_head.conv2)
        self._flow_head = _aligned(flow_head, channel_multiple)
        num_context = network.context_encoder.output_dim - block.hidden_state_size
        # raft_large has a horizontal and a vertical GRU, and raft_small only one.
        self._units = [
            _RecurrentUnit(unit, block.hidden_state_size, num_context, channel_multiple)
            for unit in block.recurrent_block.children()
        ]

    def context_shares(self, context: Float[Tensor, "P D h w"]) -> list[Shares]:
        """Convolves the context features for each GRU. They stay the same in every update."""
        context = context.contiguous(memory_format=torch.channels_last)
        return [unit.context_shares(context) for unit in self._units]

    def __call__(
        self,
        cells: Cells,
        hidden: Float[Tensor, "N C"],
        flow: Float[Tensor, "N 2"],
        correlation: Float[Tensor, "N K"],
        shares: Sequence[Shares],
    ) -> tuple[Float[Tensor, "N C"], Float[Tensor, "N 2"]]:
        """Returns the active cells' next hidden state, and the step of their flow in float32."""
        encoder = self._encoder
        of_correlation = cells.through(encoder.convcorr2, cells.through(encoder.convcorr1, correlation))
        of_flow = cells.through(encoder.convflow2, cells.through(encoder.convflow1, flow))
        of_both = cells.through(encoder.conv, torch.cat([of_correlation, of_flow], 1))
        motion = torch.cat([of_both[:, : encoder.out_channels - 2], flow.to(of_both.dtype)], 1)
        for unit, of_unit in zip(self._units, shares, strict=True):
            hidden = unit(cells, hidden, motion, of_unit)
        return hidden, cells.through(self._flow_head, hidden)[:, :2].float()


class _RecurrentUnit:
    """RAFT's ConvGRU, made faster by convolving the constant context features once instead of in every update.

    A convolution is linear in its input channels (hidden state, context, motion), and the context stays the same in
    every update: a third of raft_large's gates is computed once. The two gates share one convolution.
    """

    def __init__(self, unit: Any, num_hidden: int, num_context: int, channel_multiple: int):
        self._gates_context, gates = _split([unit.convz, unit.convr], num_hidden, num_context)
        self._candidate_context, candidate = _split([unit.convq], num_hidden, num_context)
        self._gates = _aligned(gates, channel_multiple)
        self._candidate = _aligned(candidate, channel_multiple)

    def context_shares(self, context: Float[Tensor, "P D h w"]) -> Shares:
        """Convolves the context features; returns their terms in the GRU's gates and candidate state, with biases."""
        return as_rows(self._gates_context(context)), as_rows(self._candidate_context(context))

    def __call__(
        self, cells: Cells, hidden: Float[Tensor, "N C"], motion: Float[Tensor, "N D"], shares: Shares
    ) -> Float[Tensor, "N C"]:
        """Runs one GRU update, and returns the next hidden state."""
        gates_share, candidate_share = (share[cells.active] for share in shares)
        inputs = torch.cat([hidden, motion], dim=1)
        gates = cells.through(self._gates, inputs).add_(gates_share).sigmoid_()
        update, reset = gates.chunk(2, dim=1)
        inputs[:, : hidden.shape[1]].mul_(reset)
        candidate = cells.through(self._candidate, inputs).add_(candidate_share).tanh_()
        return torch.lerp(hidden, candidate, update)


def _split(convolutions: Sequence[Any], num_hidden: int, num_context: int) -> tuple[nn.Conv2d, nn.Conv2d]:
    """Fuses GRU convolutions; returns one for the context channels and the bias, and one for the other channels."""
    weight = torch.cat([convolution.weight for convolution in convolutions])
    bias = torch.cat([convolution.bias for convolution in convolutions])
    first_motion = num_hidden + num_context
    others = torch.cat([weight[:, :num_hidden], weight[:, first_motion:]], dim=1)
    return _convolution(weight[:, num_hidden:first_motion], bias), _convolution(others, None)


def _aligned(layers: nn.Module, multiple: int) -> nn.Module:
    """Returns layers whose convolutions have further inputs and outputs of zeros, up to a multiple of channels."""
    if isinstance(layers, nn.Conv2d):
        more_inputs, more_outputs = -layers.in_channels % multiple, -layers.out_channels % multiple
        weight = F.pad(layers.weight, (0, 0, 0, 0, 0, more_inputs, 0, more_outputs))
        return _convolution(weight, None if layers.bias is None else F.pad(layers.bias, (0, more_outputs)))
    aligned = deepcopy(layers)
    for name, layer in layers.named_children():
        aligned.add_module(name, _aligned(layer, multiple))
    return aligned


def _convolution(weight: Tensor, bias: Tensor | None) -> nn.Conv2d:
    """Returns a convolution with these parameters, which keeps the size of its input."""
    num_outputs, num_inputs, height, width = weight.shape
    padding = height // 2, width // 2
    convolution = nn.Conv2d(num_inputs, num_outputs, (height, width), padding=padding, device="meta")
    convolution.weight = nn.Parameter(weight.contiguous(memory_format=torch.channels_last), False)
    convolution.bias = None if bias is None else nn.Parameter(bias, False)
    return convolution
