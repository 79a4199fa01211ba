"""ONNX Runtime uses the cores that torch has, and leaves the process as it was."""

import subprocess
import sys
from unittest import mock

import onnxruntime
import pytest
import torch

from gwm.common.torch_setup import keeping_torch_settings
from gwm_model.cores import on_all_cores, one_thread_each
from gwm_model.networks import int8_graph
from gwm_model.networks.dinov2 import DinoV2, Size
from gwm_model.networks.int8 import int8_products


@pytest.mark.parametrize("num_cores", [16, 32])
def test_any_number_of_images_has_all_cores_and_one_copy_of_the_weights(num_cores: int) -> None:
    network = DinoV2(Size(channels=64, num_blocks=2, num_heads=2, repository="none"), 2).requires_grad_(False)
    images = torch.randn(16, 1, 3, 42, 70)
    int8_graph.largest_level()  # it has a graph of its own

    def features(image: torch.Tensor) -> torch.Tensor:
        with int8_products():
            return network(image, (1,))[0]

    with (
        keeping_torch_settings(),
        mock.patch.object(onnxruntime, "InferenceSession", wraps=onnxruntime.InferenceSession) as opened,
    ):
        torch.set_num_threads(num_cores)
        for count in (1, 2, 3, 5, 16):
            in_parallel = [*on_all_cores(features, images[:count])]
        assert [call.args[1].intra_op_num_threads for call in opened.call_args_list] == [num_cores]
        with one_thread_each(torch.device("cpu")) as on_cores:  # as in a training, which must be exact
            alone = [*on_cores(features, images)]
        assert [call.args[1].intra_op_num_threads for call in opened.call_args_list] == [num_cores, 1]
    torch.testing.assert_close(in_parallel, alone, rtol=0, atol=0.05)


@pytest.mark.slow
def test_the_first_graph_of_a_process_leaves_denormals_flushed() -> None:
    program = """
import torch
from gwm_model.cores import flushes_denormals
from gwm_model.networks.int8_graph import largest_level
can_flush = torch.set_flush_denormal(True)
largest_level()
assert flushes_denormals() == can_flush
"""
    subprocess.run([sys.executable, "-c", program], check=True)
