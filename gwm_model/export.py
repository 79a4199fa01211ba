"""A segmenter with all that it needs at run time, for programs without this code: torch.export and ONNX."""

import json
from collections.abc import Mapping
from copy import deepcopy
from io import BytesIO

import torch
from jaxtyping import UInt8
from torch import Tensor, nn
from torch.export import Dim, ExportedProgram

from gwm_model.config import MergeConfig, RefineConfig
from gwm_model.detector.decoding.merging import GRAPH_METADATA_KEY
from gwm_model.inference.network import Batch, MaskNetwork
from gwm_model.inference.object_finder import ObjectFinder
from gwm_model.inference.region_merger import RegionMerger
from gwm_model.networks.segmenter import Segmenter
from gwm_model.postprocessing.decoder import load_decoder

INPUT = "images"
OUTPUTS = ("masks", "object")
CELLS = "cells"
"""The third output, which only a segmenter with an instance head has."""
OPSET = 20
EXAMPLES = 2
"""Size of the example batch: torch.export would take a batch of one for a constant."""

LARGEST_BATCH = 65535
"""The limit of some CUDA kernels. A program cannot be exported on a GPU unless it declares this."""


class ObjectNetwork(nn.Module):
    """Resized images of any aspect ratio -> probabilities of the K regions on the network's grid, and of the object.

    This is `MaskNetwork` for still images in float32, with the mask refiner. It leaves out what a fixed graph
    cannot follow: bars, stray parts and crop refinement. Where these do not matter, it gives gwm's masks of an image
    from `ObjectFinder.resize(image, still=True)`.
    """

    def __init__(self, segmenter: Segmenter):
        super().__init__()
        self.segmenter = segmenter
        device = next(segmenter.parameters()).device
        self.decoder = deepcopy(load_decoder(device)).to(memory_format=torch.contiguous_format)

    def forward(self, images: UInt8[Tensor, "B 3 H W"]) -> tuple[Tensor, ...]:
        """Region and object probabilities of RGB images, and the instance head's cells if there is one."""
        network = MaskNetwork(
            merger=RegionMerger(self.segmenter, MergeConfig(drop_stray_parts=False)),
            refiner=self.decoder,
            refine=RefineConfig(method="decoder", crop_refinement=False),
        )
        scaled = images.float() / 255
        result = network(Batch(scaled, scaled))
        cells = [self.segmenter.instance_cells(result.regions.maps)] if self.segmenter.finds_instances else []
        return result.regions.masks, result.parts[0].maps, *cells


def export_program(segmenter: Segmenter) -> ExportedProgram:
    """The network as a graph: `images` uint8 RGB [B, 3, H, W] -> `masks` [B, K, h, w], `object` [B, H, W].

    B, H and W are dynamic. The caller resizes an image to `segmenter.inputs().for_image(height, width)`.
    With an instance head, a third output `cells` [B, 7, i, j] is that of `Segmenter.instance_cells`.
    """
    network = ObjectNetwork(segmenter).eval()
    device = next(segmenter.parameters()).device
    images = torch.zeros(EXAMPLES, 3, *segmenter.input_size(), dtype=torch.uint8, device=device)
    axes = {0: Dim("batch", min=1, max=LARGEST_BATCH), 2: Dim.AUTO, 3: Dim.AUTO}
    with torch.no_grad():
        return torch.export.export(network, (images,), dynamic_shapes={INPUT: axes})


def graph_metadata(segmenter: Segmenter) -> dict[str, str]:
    """Returns what an exported graph must carry for `objects_from_graph`; nothing without an instance head.

    An ONNX file has it in its metadata, and a .pt2 file as an extra file of the same name.
    """
    if not segmenter.finds_instances:
        return {}
    return {GRAPH_METADATA_KEY: json.dumps(segmenter.head_settings.description())}


def export_onnx(segmenter: Segmenter) -> bytes:
    """The graph of `export_program` as an ONNX model, with its weights and its `graph_metadata`.

    Raises ImportError without the packages onnx and onnxscript.
    """
    from onnxscript import optimizer

    program = torch.onnx.export(
        export_program(segmenter),
        dynamo=True,
        input_names=[INPUT],
        output_names=[*OUTPUTS, CELLS] if segmenter.finds_instances else [*OUTPUTS],
        opset_version=OPSET,
        verbose=False,
        optimize=False,  # its rewrite rules compare all pairs of slices, which takes many minutes
    )
    if program is None:
        raise RuntimeError("torch.onnx returned no model")
    optimizer.fold_constants(program.model, onnx_shape_inference=True)
    optimizer.remove_unused_nodes(program.model)
    for node in program.model.graph.all_nodes():
        node.metadata_props.clear()  # stack traces, with the paths of this machine
    program.model.metadata_props.update(graph_metadata(segmenter))
    return bytes(program.model_proto.SerializeToString())


def with_metadata(onnx_model: bytes, metadata: Mapping[str, str]) -> bytes:
    """Returns the content of an .onnx file with further entries in its metadata."""
    import onnx

    model = onnx.load_model_from_string(onnx_model)
    for key, value in metadata.items():
        model.metadata_props.add(key=key, value=value)
    return bytes(model.SerializeToString())


def onnx_file(finder: ObjectFinder, metadata: Mapping[str, str]) -> bytes:
    """Returns the .onnx file of a finder's segmenter."""
    return with_metadata(export_onnx(finder.segmenter), metadata)


def program_file(finder: ObjectFinder, metadata: Mapping[str, str]) -> bytes:
    """Returns the .pt2 file of a finder's segmenter, for `torch.export.load`."""
    file = BytesIO()
    extra_files = {**graph_metadata(finder.segmenter), **metadata}
    torch.export.save(export_program(finder.segmenter), file, extra_files=extra_files)
    return file.getvalue()
