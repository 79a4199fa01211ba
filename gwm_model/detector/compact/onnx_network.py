"""The light network as an ONNX graph, and in ONNX Runtime, which runs it on a CPU much faster than torch does.

The graph is written layer by layer, because tracing it with torch would take several seconds in every process.
"""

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

OPSET = 17
IR_VERSION = 8
"""Both are old enough for most runtimes."""
ERRORS_ONLY = 3
"""A log level of ONNX Runtime."""

_opening = Lock()


class GraphWriter:
    """Collects the nodes and the weights of a graph. Each method returns the name of the value that it adds."""

    def __init__(self) -> None:
        self._nodes: list[onnx.NodeProto] = []
        self._weights: list[onnx.TensorProto] = []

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

        graph = helper.make_graph(self._nodes, "detector", declared(inputs), declared(outputs), self._weights)
        return helper.make_model(graph, ir_version=IR_VERSION, opset_imports=[helper.make_opsetid("", OPSET)])


def write_network(graph: GraphWriter, network: CompactNetwork, pixels: str) -> tuple[str, str]:
    """Adds a fused light network to a graph; returns the head's output and the features of its embedding."""
    if not isinstance(backbone := network.backbone, MobileNet):
        raise TypeError("only the light network is written layer by layer")
    centred = graph.node("Sub", pixels, graph.constant(network.mean[None]))
    features = graph.layer(backbone.stem, graph.node("Div", centred, graph.constant(network.std[None])))
    stages = []
    laterals = []
    for stage, lateral in zip(backbone.stages, network.laterals, strict=True):
        features = graph.layer(stage, features)
        stages.append(features)
        laterals.append(graph.layer(lateral, features))
    merged = laterals.pop()
    for merge, finer in zip(network.merges, reversed(laterals), strict=True):
        enlarged = graph.node(
            "Resize",
            merged,
            "",
            "",
            graph.node("Shape", finer),
            mode="nearest",
            coordinate_transformation_mode="asymmetric",
            nearest_mode="floor",
        )
        merged = graph.node("Relu", graph.layer(merge, graph.node("Add", finer, enlarged)))
    return graph.layer(network.head, merged), stages[network.recipe.embedded_stage]


class OnnxNetwork:
    """Computes what a fused light network does, on a CPU and with as many threads as torch has at that time."""

    def __init__(self, network: CompactNetwork) -> None:
        graph = GraphWriter()
        output, features = write_network(graph, network, "pixels")
        embedding = graph.node("Flatten", graph.node("GlobalAveragePool", features))
        outputs: dict[str, list[int | str]] = {output: ["B", "K", "h", "w"], embedding: ["B", "E"]}
        self._graph = graph.model({"pixels": ["B", 3, "H", "W"]}, outputs).SerializeToString()
        self._sessions: dict[int, onnxruntime.InferenceSession] = {}

    def __getstate__(self) -> dict[str, Any]:
        return {"_graph": self._graph, "_sessions": {}}

    def __call__(self, images: Shaped[Tensor, "B 3 H W"]) -> Cells:
        """Predicts the cells of a batch."""
        pixels = np.ascontiguousarray(images.numpy(), np.float32)
        output, embedding = self._session(torch.get_num_threads()).run(None, {"pixels": pixels})
        return as_cells(torch.from_numpy(output), torch.from_numpy(embedding))

    def _session(self, num_threads: int) -> onnxruntime.InferenceSession:
        with _opening:
            if num_threads not in self._sessions:
                options = onnxruntime.SessionOptions()
                options.intra_op_num_threads = num_threads
                options.log_severity_level = ERRORS_ONLY
                # Threads that spin between images would take the cores from decoding and masks.
                options.add_session_config_entry("session.force_spinning_stop", "1")
                self._sessions[num_threads] = onnxruntime.InferenceSession(
                    self._graph, options, providers=["CPUExecutionProvider"]
                )
            return self._sessions[num_threads]
