import gc
import subprocess
import sys

import pytest
import torch

from gwm.common import torch_setup

ROUNDS, FLOATS, PAGE_BYTES = 20, 2**24, 4096
FAULTS = f"""
import resource
from threading import Thread
import torch
from gwm.common.torch_setup import set_up_torch

def fill():
    torch.ones({FLOATS}).mul_(2)

def fill_often():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    for _ in range({ROUNDS}):
        fill()
    print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)

set_up_torch(1)
assert torch.get_num_threads() == 1
fill_often()
other = Thread(target=fill_often)
other.start()
other.join()
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="of glibc")
def test_the_memory_of_large_tensors_is_used_again() -> None:
    """In the main thread, and in another, as Ray Train's: by default each round maps all the tensor's pages anew."""
    done = subprocess.run([sys.executable, "-c", FAULTS], capture_output=True, text=True, check=True)
    for faults in done.stdout.split():
        assert int(faults) < ROUNDS * FLOATS * 4 / PAGE_BYTES / 2, done.stdout
    assert len(done.stdout.split()) == 2


@pytest.mark.slow
def test_a_command_that_has_learned_ends_without_messages_of_libraries() -> None:
    program = """
from gwm.common.torch_setup import collect_garbage_rarely
collect_garbage_rarely()
import torch
torch.optim.AdamW([torch.zeros(1)]).step()
"""
    assert subprocess.run([sys.executable, "-c", program], capture_output=True, check=True).stderr == b""


def test_a_gpu_uses_neither_tf32_nor_the_attention_of_cudnn_while_gwm_works(
    monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    def flags() -> list[bool]:
        cuda = torch.backends.cuda
        return [torch.backends.cudnn.allow_tf32, cuda.matmul.allow_tf32, cuda.cudnn_sdp_enabled()]

    monkeypatch.setattr(torch_setup, "usable_gpus", lambda: 1)
    monkeypatch.setattr("gwm_model.cores.survive_fork", lambda _: None)
    monkeypatch.setattr(torch.backends.cudnn, "allow_tf32", True)
    request.addfinalizer(lambda: setattr(torch.backends.cuda.matmul, "allow_tf32", False))
    torch.backends.cuda.matmul.allow_tf32 = True
    torch.backends.cuda.enable_cudnn_sdp(True)
    with torch_setup.keeping_torch_settings():
        torch_setup.set_up_torch(1, "cuda")
        assert flags() == [False] * 3
    assert flags() == [True] * 3


@pytest.mark.parametrize(("callers", "within"), [(700, torch_setup.YOUNG_OBJECTS), (0, 0), (10**6, 10**6)])
def test_a_call_of_the_library_leaves_the_callers_garbage_collection_as_it_was(
    callers: int, within: int
) -> None:
    usual = gc.get_threshold()
    gc.set_threshold(callers)
    try:
        with torch_setup.rare_garbage_collections():
            assert gc.get_threshold()[0] == within
        assert gc.get_threshold() == (callers, *usual[1:])
    finally:
        gc.set_threshold(*usual)
