"""The light network as an ONNX graph, and in ONNX Runtime, which runs it on a CPU much faster than torch does.

The graph is written layer by layer, because tracing it with torch would take several seconds in every process.
"""

import re
from copy import deepcopy
from threading import Lock
from typing import Any

import numpy as np
import onnx
import onnxruntime
import torch
from jaxtyping import Shaped
from onnx import helper, numpy_helper
from torch import Tensor, nn

from gwm_model.detector.compact.mobilenet import InvertedResidual, MobileNet
from gwm_model.detector.compact.network import Cells, CompactNetwork, as_cells
from gwm_model.detector.compact.scale import MULTIPLE_PX

OPSET = 17
IR_VERSION = 8
"""Both are old enough for most runtimes."""
FATAL_ONLY = 4
"""A log level of ONNX Runtime, which would otherwise print each error that it raises."""
NO_MEMORY = re.compile(r"Failed to allocate memory|bad[_ ]alloc")
"""What ONNX Runtime says when memory runs out. Its errors have no class for that."""

_opening = Lock()


class GraphWriter:
    """Collects the nodes and the weights of a graph. Each method returns the name of the value that it adds."""

    def __init__(self) -> None:
        self._nodes: list[onnx.NodeProto] = []
        self._weights: list[onnx.TensorProto] = []
        self._shapes: list[onnx.ValueInfoProto] = []

    def constant(self, values: Tensor) -> str:
        """Adds a constant."""
        name = f"weight_{len(self._weights)}"
        self._weights.append(numpy_helper.from_array(values.detach().contiguous().numpy(), name))
        return name

    def node(self, operator: str, *inputs: str, name: str = "", **attributes: Any) -> str:
        """Adds an operator with one output."""
        name = name or f"{operator}_{len(self._nodes)}"
        self._nodes.append(helper.make_node(operator, inputs, [name], **attributes))
        return name

    def declare_equal_shapes(self, maps: list[str], num_channels: int) -> None:
        """Declares that feature maps have one shape, so that a runtime may add them within a convolution."""
        shape = [f"{maps[0]}_batch", num_channels, f"{maps[0]}_height", f"{maps[0]}_width"]
        self._shapes += [helper.make_tensor_value_info(name, onnx.TensorProto.FLOAT, shape) for name in maps]

    def layer(self, layer: nn.Module, features: str) -> str:
        """Adds a layer of a fused network."""
        match layer:
            case nn.Conv2d():
                return self.node(
                    "Conv",
                    features,
                    *map(self.constant, layer.parameters()),
                    kernel_shape=layer.kernel_size,
                    strides=layer.stride,
                    pads=[*layer.padding, *layer.padding],
                    group=layer.groups,
                )
            case nn.ReLU():
                return self.node("Relu", features)
            case nn.Hardswish():
                return self.node("HardSwish", features)
            case InvertedResidual():
                output = self.layer(layer.layers, features)
                return self.node("Add", output, features) if layer.has_shortcut else output
            case nn.Sequential() | nn.Identity():
                for part in layer.children():
                    features = self.layer(part, features)
                return features
        raise TypeError(f"{type(layer).__name__} has no ONNX operator here")

    def model(
        self, inputs: dict[str, list[int | str]], outputs: dict[str, list[int | str]]
    ) -> onnx.ModelProto:
        """Returns the finished graph, given the shapes of its inputs and outputs, which are all float32."""

        def declared(shapes: dict[str, list[int | str]]) -> list[onnx.ValueInfoProto]:
            return [
                helper.make_tensor_value_info(name, onnx.TensorProto.FLOAT, shapes[name]) for name in shapes
            ]

        graph = helper.make_graph(
            self._nodes,
            "detector",
            declared(inputs),
            declared(outputs),
            self._weights,
            value_info=self._shapes,
        )
        return helper.make_model(graph, ir_version=IR_VERSION, opset_imports=[helper.make_opsetid("", OPSET)])


def write_network(
    graph: GraphWriter, network: CompactNetwork, pixels: str, *, halves_evenly: bool = False
) -> tuple[str, str]:
    """Adds a fused light network to a graph; returns the head's output and the features of its embedding.

    With `halves_evenly`, the sides of the input must be multiples of 16. ONNX Runtime then keeps its fast layout of
    channels throughout the feature pyramid.
    """
    if not isinstance(backbone := network.backbone, MobileNet):
        raise TypeError("only the light network is written layer by layer")
    stem = deepcopy(backbone.stem)
    stem.get_parameter("0.0.weight").div_(network.std)
    features = graph.layer(stem, graph.node("Sub", pixels, graph.constant(network.mean[None])))
    stages = []
    for stage in backbone.stages:
        features = graph.layer(stage, features)
        stages.append(features)
    *laterals, merged = map(graph.layer, network.laterals, stages)
    for merge, finer in zip(network.merges, reversed(laterals), strict=True):
        if halves_evenly:
            size = [graph.constant(torch.tensor([1.0, 1.0, 2.0, 2.0]))]
        else:
            size = ["", graph.node("Shape", finer)]
        enlarged = graph.node(
            "Resize",
            merged,
            "",
            *size,
            mode="nearest",
            coordinate_transformation_mode="asymmetric",
            nearest_mode="floor",
        )
        graph.declare_equal_shapes([finer, enlarged], network.recipe.channels)
        merged = graph.node("Relu", graph.layer(merge, graph.node("Add", finer, enlarged)))
    return graph.layer(network.head, merged), stages[network.recipe.embedded_stage]


class OnnxNetwork:
    """Computes what a fused light network does, on a CPU and with as many threads as torch has at that time."""

    def __init__(self, network: CompactNetwork) -> None:
        self._graphs = {evenly: _serialised(network, halves_evenly=evenly) for evenly in (False, True)}
        self._sessions: dict[tuple[bool, int], onnxruntime.InferenceSession] = {}

    def __getstate__(self) -> dict[str, Any]:
        return {"_graphs": self._graphs, "_sessions": {}}

    def __call__(self, images: Shaped[Tensor, "B 3 H W"]) -> Cells:
        """Predicts the cells of a batch. Raises MemoryError if memory runs out."""
        pixels = np.ascontiguousarray(images.numpy()).astype(np.float32, copy=False)
        halves_evenly = all(side % MULTIPLE_PX == 0 for side in images.shape[2:])
        try:
            session = self._session(halves_evenly, torch.get_num_threads())
            output, embedding = session.run(None, {"pixels": pixels})
        except Exception as error:
            if NO_MEMORY.search(str(error)):
                raise MemoryError("ONNX Runtime can't allocate memory") from error
            raise
        return as_cells(torch.from_numpy(output), torch.from_numpy(embedding))

    def _session(self, halves_evenly: bool, num_threads: int) -> onnxruntime.InferenceSession:
        key = halves_evenly, num_threads
        with _opening:
            if key not in self._sessions:
                options = onnxruntime.SessionOptions()
                options.intra_op_num_threads = num_threads
                options.log_severity_level = FATAL_ONLY
                # A block that is planned for each shape of input is no faster, and costs a large image another GiB.
                options.enable_mem_pattern = False
                # Threads that spin between images would take the cores from decoding and masks.
                options.add_session_config_entry("session.force_spinning_stop", "1")
                self._sessions[key] = onnxruntime.InferenceSession(
                    self._graphs[halves_evenly], options, providers=["CPUExecutionProvider"]
                )
            return self._sessions[key]


def _serialised(network: CompactNetwork, *, halves_evenly: bool) -> bytes:
    """Returns the graph from `pixels` to the head's output and the embedding."""
    graph = GraphWriter()
    output, features = write_network(graph, network, "pixels", halves_evenly=halves_evenly)
    embedding = graph.node("Flatten", graph.node("GlobalAveragePool", features))
    outputs: dict[str, list[int | str]] = {output: ["B", "K", "h", "w"], embedding: ["B", "E"]}
    return bytes(graph.model({"pixels": ["B", 3, "H", "W"]}, outputs).SerializeToString())
