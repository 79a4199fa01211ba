"""Configures torch in a worker process, before it computes anything.

Torch is imported lazily: that takes seconds, and a command that has nothing to compute does not need it.
"""

import atexit
import ctypes
import gc
import os
import platform
import re
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path

from gwm.common.console import say

# Numbers from malloc.h
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD, M_ARENA_MAX = -1, -3, -8
INT32_MAX = 2**31 - 1
YOUNG_OBJECTS = 20_000
SPIN_COUNT = 1000
"""How often an idle OpenMP thread polls for work before it sleeps. OpenMP's default is 300,000; 10,000 gains little."""


def shorten_spin_waits() -> None:
    """Makes torch's idle threads sleep soon, unless the user has set a wait policy. Call it before importing torch.

    When another process is busy too, a spinning thread takes a core from the thread that it waits for. Sleeping at
    once (OMP_WAIT_POLICY=PASSIVE) is slower on an idle machine. Child processes inherit the setting.
    """
    if "OMP_WAIT_POLICY" not in os.environ:
        os.environ.setdefault("GOMP_SPINCOUNT", str(SPIN_COUNT))


def collect_garbage_rarely() -> None:
    """Makes garbage collection rarer, which saves a second of scanning torch's objects during import and at exit."""
    gc.set_threshold(YOUNG_OBJECTS)
    atexit.register(_skip_last_collection)


@contextmanager
def rare_garbage_collections() -> Iterator[None]:
    """Makes garbage collection rarer within a call of the library, which may import torch; restores the caller's."""
    thresholds = gc.get_threshold()
    if thresholds[0]:  # 0 turns it off
        gc.set_threshold(max(thresholds[0], YOUNG_OBJECTS))
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)


def _skip_last_collection() -> None:
    # Optimizers and exports import it, and with it extensions that print what is left at the end as leaked.
    if "torch._dynamo" not in sys.modules:
        gc.freeze()


def flush_denormals() -> None:
    """Rounds denormal numbers to zero. Call it before a training starts torch's threads, which keep their setting.

    Saturated masks and activations have denormal gradients, which some CPUs compute very slowly.
    """
    import torch

    torch.set_flush_denormal(True)


@contextmanager
def keeping_torch_settings() -> Iterator[None]:
    """Restores the caller's torch settings on exit: thread counts, random state, denormal flushing and CUDA's flags."""
    import cv2
    import torch

    from gwm_model.cores import flushes_denormals
    from gwm_model.devices.cuda_settings import keeping_cuda_settings

    num_threads = torch.get_num_threads()
    opencv_threads = cv2.getNumThreads()
    flushes = flushes_denormals()
    gpus = range(torch.cuda.device_count() if torch.cuda.is_initialized() else 0)  # type: ignore[no-untyped-call]
    try:
        with torch.random.fork_rng(gpus), keeping_cuda_settings():
            yield
    finally:
        torch.set_num_threads(num_threads)
        torch.set_flush_denormal(flushes)
        cv2.setNumThreads(opencv_threads)


@contextmanager
def default_torch_modes() -> Iterator[None]:
    """Suspends the modes of torch that a caller has set: gradients are on, and tensors are float32 on the CPU."""
    import torch

    with ExitStack() as modes:
        modes.enter_context(torch.inference_mode(False))
        modes.enter_context(torch.enable_grad())
        for device_type in filter(torch.is_autocast_enabled, ("cpu", "cuda")):
            modes.enter_context(torch.autocast(device_type, enabled=False))
        if torch.get_default_device().type != "cpu":  # this context slows every call of torch
            modes.enter_context(torch.device("cpu"))
        modes.callback(torch.set_default_dtype, torch.get_default_dtype())
        torch.set_default_dtype(torch.float32)
        yield


@cache
def usable_gpus() -> int:
    """Returns the number of local GPUs that torch can use. Warns about GPUs that are too old for it, and hides them."""
    if not has_driver():
        return 0
    import torch

    if not torch.cuda.is_available():
        return 0
    numbers = range(torch.cuda.device_count())
    usable = [number for number in numbers if _has_kernels(torch.cuda.get_device_capability(number))]
    for number in {*numbers}.difference(usable):
        say(
            f"gwm: {torch.cuda.get_device_name(number)} is not used: torch {torch.__version__} has no kernels for this "
            "kind of GPU. A build of torch for an older CUDA may have them."
        )
    if 0 < len(usable) < len(numbers):
        torch.cuda.set_device(usable[0])
        named = os.environ.get("CUDA_VISIBLE_DEVICES", ",".join(map(str, numbers))).split(",")
        os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(named[number] for number in usable)  # for workers
    return len(usable)


def has_driver() -> bool:
    """Whether this machine has a GPU driver, judging by CUDA's library or AMD's device file."""
    with suppress(OSError):
        return bool(ctypes.CDLL("nvcuda.dll" if os.name == "nt" else "libcuda.so.1"))
    return Path("/dev/kfd").exists()


def advice_without_gpu() -> str:
    """Returns what to do on a machine that has a GPU driver, but on which torch finds no GPU."""
    import torch

    if torch.version.cuda is None:
        return "install a torch with CUDA"
    major = torch.version.cuda.partition(".")[0]
    return f"check that nvidia-smi lists a GPU, and that the NVIDIA driver is new enough for CUDA {major}"


def _has_kernels(capability: tuple[int, int]) -> bool:
    """Whether torch supports a compute capability, with kernels for its generation or PTX that the driver compiles."""
    import torch

    for built_for in torch.cuda.get_arch_list():
        known = re.match(r"(sm|compute)_(\d+)", built_for)
        if known is None:  # of another maker
            return True
        generation = divmod(int(known[2]), 10)
        if generation <= capability and (known[1] == "compute" or generation[0] == capability[0]):
            return True
    return False


def set_up_torch(num_threads: int, device: str = "cpu") -> None:
    """Sets the thread count of torch and OpenCV, and makes malloc keep freed memory. Call it before torch is used.

    Raises RuntimeError, as CUDA does, if the device is a GPU but torch finds none: the driver may have lost this GPU,
    while other workers still have theirs.
    """
    import cv2
    import torch

    from gwm_model.cores import survive_fork
    from gwm_model.devices.cuda_settings import apply_cuda_settings

    if device == "cuda" and not usable_gpus():
        raise RuntimeError(
            f"A worker on {platform.node()} has a GPU, but torch {torch.__version__} finds none there: "
            f"{advice_without_gpu()}, or compute on CPUs with device=cpu."
        )
    torch.set_num_threads(num_threads)
    cv2.setNumThreads(num_threads)
    if device == "cuda":
        apply_cuda_settings()
    survive_fork(device)
    keep_memory()


def keep_memory() -> None:
    """Makes glibc keep freed memory for the next tensor; does nothing with another C library.

    By default, memory of 32 MiB and more goes back to the kernel at once, which then clears and maps every page of the
    next tensor: half of the time of an elementwise operation. The price: the process never shrinks.
    jemalloc would do the same, but it must be loaded before Python starts. Huge pages make training slower.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None) if os.name == "posix" else None
    if mallopt is not None:
        mallopt(M_ARENA_MAX, 1)  # another thread's arena has no room for a large tensor
        mallopt(M_TRIM_THRESHOLD, INT32_MAX)
        mallopt(M_MMAP_THRESHOLD, INT32_MAX)
