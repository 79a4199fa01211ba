"""Recognises GPU failures and lack of memory, and decides whether the affected unit of work is retried or given up."""

import re
from typing import Any

from gwm.common.errors import UnitError
from gwm.engine.stage import Stage, failed
from gwm.resume.units import Failure, Postponed, unit_of
from gwm_model.errors import first_line, lacks_gpu_memory

OWN_SHARE = 0.8
"""Share of a GPU's memory that one process can have; the driver takes some."""

DEVICE_WORDS = re.compile(
    r"CUDA|cuda[A-Z]|CUDNN|cuDNN|CUBLAS|cuBLAS|cusolver|NVIDIA|can't allocate memory|unable to find an engine"
)
DEVICE_ERRORS = ("RuntimeError", "AcceleratorError", "OutOfMemoryError")
"""The names of torch's device errors. Its other subclasses of RuntimeError indicate bugs in the code."""


def is_fault_of_device(error: Exception) -> bool:
    """Whether a GPU, its driver or its libraries failed, or memory is missing: the same work may succeed elsewhere."""
    if isinstance(error, MemoryError):
        return True
    name, says = type(error).__name__, DEVICE_WORDS.search(str(error))
    return name in DEVICE_ERRORS[1:] or (name == DEVICE_ERRORS[0] and says is not None)


def is_too_large(error: Exception) -> bool:
    """Whether the GPU ran out of memory although this process has almost all of it, so no worker would do better."""
    if type(error).__name__ != "OutOfMemoryError":
        return False
    import torch

    free, total = torch.cuda.mem_get_info()
    return free + torch.cuda.memory_reserved() > OWN_SHARE * total


def after_device_fault(
    error: Exception, unit: object, stage: Stage[Any, Any], *, on_gpu: bool, device: str
) -> Failure | Postponed:
    """Marks a unit of work whose GPU failed for a later retry, or as failed if it is too large for any such GPU."""
    work = unit_of(unit)
    if work is not None and on_gpu and is_too_large(error):
        reason = f"it needs more memory than {device} has: {first_line(error)}"
        return failed(work, stage.name(), UnitError(reason))
    return Postponed(
        source=str(getattr(work or unit, "source", "a unit")),
        reason=first_line(error),
        is_out_of_memory=is_out_of_memory(error),
        device=device,
        device_id=device,
        worker=device,
        num_workers=1,
        shares_gpu=False,
    )


def is_out_of_memory(error: Exception) -> bool:
    """Whether an error says that a GPU or the machine lacks memory."""
    return lacks_gpu_memory(error) or "can't allocate memory" in str(error) or isinstance(error, MemoryError)
