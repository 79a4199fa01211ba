"""The light network as an ONNX graph, and in ONNX Runtime, which runs it on a CPU much faster than torch does."""

from copy import deepcopy
from functools import partial

import torch
from jaxtyping import Shaped
from torch import Tensor, nn

from gwm.extras.distill.detector.mobilenet import InvertedResidual, MobileNet
from gwm.extras.distill.detector.network import Cells, CompactNetwork, as_cells
from gwm.extras.distill.detector.scale import MULTIPLE_PX
from gwm_model.networks.onnx_graph import GraphWriter, RunnableGraph


def write_layer(graph: GraphWriter, layer: nn.Module, features: str) -> str:
    """Adds a layer of a fused network to a graph; returns its output."""
    match layer:
        case nn.Conv2d():
            return graph.node(
                "Conv",
                features,
                *map(graph.constant, layer.parameters()),
                kernel_shape=layer.kernel_size,
                strides=layer.stride,
                pads=[*layer.padding, *layer.padding],
                group=layer.groups,
            )
        case nn.ReLU():
            return graph.node("Relu", features)
        case nn.Hardswish():
            return graph.node("HardSwish", features)
        case InvertedResidual():
            output = write_layer(graph, layer.layers, features)
            return graph.node("Add", output, features) if layer.has_shortcut else output
        case nn.Sequential() | nn.Identity():
            for part in layer.children():
                features = write_layer(graph, part, features)
            return features
    raise TypeError(f"{type(layer).__name__} has no ONNX operator here")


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
    features = write_layer(graph, stem, graph.node("Sub", pixels, graph.constant(network.mean[None])))
    stages = []
    for stage in backbone.stages:
        features = write_layer(graph, stage, features)
        stages.append(features)
    *laterals, merged = map(partial(write_layer, graph), network.laterals, stages)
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
        merged = graph.node("Relu", write_layer(graph, merge, graph.node("Add", finer, enlarged)))
    return write_layer(graph, network.head, merged), stages[network.recipe.embedded_stage]


class OnnxNetwork:
    """Computes what a fused light network does, on a CPU."""

    def __init__(self, network: CompactNetwork) -> None:
        self._graphs = {evenly: _runnable(network, halves_evenly=evenly) for evenly in (False, True)}

    def __call__(self, images: Shaped[Tensor, "B 3 H W"]) -> Cells:
        """Predicts the cells of a batch. Raises MemoryError if memory runs out."""
        halves_evenly = all(side % MULTIPLE_PX == 0 for side in images.shape[2:])
        output, embedding = self._graphs[halves_evenly](images)
        return as_cells(output, embedding)


def _runnable(network: CompactNetwork, *, halves_evenly: bool) -> RunnableGraph:
    """Returns the graph from `pixels` to the head's output and the embedding."""
    graph = GraphWriter()
    output, features = write_network(graph, network, "pixels", halves_evenly=halves_evenly)
    embedding = graph.node("Flatten", graph.node("GlobalAveragePool", features))
    outputs: dict[str, list[int | str]] = {output: ["B", "K", "h", "w"], embedding: ["B", "E"]}
    return RunnableGraph(graph.model({"pixels": ["B", 3, "H", "W"]}, outputs))
