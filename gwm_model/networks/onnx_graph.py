"""Writes ONNX graphs operator by operator, and runs them in ONNX Runtime on a CPU.

torch's own exporter would take several seconds in every process.
"""

import ctypes
import os
import re
from collections.abc import Mapping
from typing import Any
from weakref import WeakSet

import onnx
import onnxruntime
import torch
from onnx import helper, numpy_helper
from torch import Tensor

from gwm_model.cores import flushes_denormals, lock_for_forks, shared_pool_threads

PORTABLE_OPSETS = {"": 17}
IR_VERSION = 8
"""Both are old enough for most runtimes."""
FATAL_ONLY = 4
"""A log level of ONNX Runtime, which would otherwise print each error that it raises."""
NO_MEMORY = re.compile(r"Failed to allocate memory|bad[_ ]alloc")
"""What ONNX Runtime says when memory runs out. Its errors have no class for that."""

_opening = lock_for_forks()
_open_sessions = WeakSet[onnxruntime.InferenceSession]()


class GraphWriter:
    """Collects the nodes and the weights of a graph. Each method returns the name of the value that it adds."""

    def __init__(self, opsets: Mapping[str, int] = PORTABLE_OPSETS) -> None:
        self._opsets = opsets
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

    def split(self, value: str, num_parts: int, axis: int) -> list[str]:
        """Adds the division of a value into equal parts."""
        names = [f"Split_{len(self._nodes)}_{part}" for part in range(num_parts)]
        self._nodes.append(helper.make_node("Split", [value], names, axis=axis))
        return names

    def declare_equal_shapes(self, maps: list[str], num_channels: int) -> None:
        """Declares that feature maps have one shape, so that a runtime may add them within a convolution."""
        shape = [f"{maps[0]}_batch", num_channels, f"{maps[0]}_height", f"{maps[0]}_width"]
        self._shapes += [helper.make_tensor_value_info(name, onnx.TensorProto.FLOAT, shape) for name in maps]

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
            "gwm",
            declared(inputs),
            declared(outputs),
            self._weights,
            value_info=self._shapes,
        )
        opsets = [helper.make_opsetid(domain, version) for domain, version in self._opsets.items()]
        return helper.make_model(graph, ir_version=IR_VERSION, opset_imports=opsets)


class RunnableGraph:
    """Runs a graph of one input on a CPU, with as many threads as torch has at that time.

    Callers that run in parallel share one session, and so its threads and its copy of the weights.
    """

    def __init__(self, model: onnx.ModelProto) -> None:
        self._serialised = bytes(model.SerializeToString())
        self._input = model.graph.input[0].name
        self._sessions: dict[int, onnxruntime.InferenceSession] = {}

    def __getstate__(self) -> dict[str, Any]:
        return self.__dict__ | {"_sessions": {}}

    def __call__(self, values: Tensor) -> list[Tensor]:
        """Returns the graph's outputs. Raises MemoryError if memory runs out."""
        given = values.detach().float().contiguous().numpy()
        try:
            outputs = self._session(shared_pool_threads()).run(None, {self._input: given})
        except Exception as error:
            if NO_MEMORY.search(str(error)):
                raise MemoryError("ONNX Runtime can't allocate memory") from error
            raise
        return [torch.from_numpy(output) for output in outputs]

    def _session(self, num_threads: int) -> onnxruntime.InferenceSession:
        with _opening:
            if num_threads not in self._sessions:
                self._sessions[num_threads] = _opened(self._serialised, num_threads)
            return self._sessions[num_threads]


def _opened(model: bytes, num_threads: int) -> onnxruntime.InferenceSession:
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = num_threads
    options.log_severity_level = FATAL_ONLY
    # A block that is planned for each shape of input is no faster, and costs a large image another GiB.
    options.enable_mem_pattern = False
    # Threads that spin between images would take the cores from decoding and masks.
    options.add_session_config_entry("session.force_spinning_stop", "1")
    flushes = flushes_denormals()
    session = onnxruntime.InferenceSession(model, options, providers=["CPUExecutionProvider"])
    torch.set_flush_denormal(flushes)  # a process's first session turns it off in this thread
    _open_sessions.add(session)
    return session


def _never_close_sessions() -> None:
    """Keeps a forked process's inherited sessions beyond its exit. Closing one would wait for the parent's threads."""
    for session in _open_sessions:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(session))


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_never_close_sessions)
