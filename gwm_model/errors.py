"""Errors that callers must recognise without importing torch, and the text of errors inside messages."""

import re

NO_GPU_MEMORY = re.compile(r"CUDA error: out of memory|_STATUS_(\w+_)?ALLOC(ATION)?_FAILED")
"""Matches the errors of CUDA and its libraries, which allocate outside of torch, as when workers share a GPU."""


class OwnNetworkError(Exception):
    """A user's flow network cannot be imported or made, fails, or returns no flow. Its message is one clause."""


def first_line(error: BaseException) -> str:
    """Returns the first line of an error's message without the full stop, or its type's name if it has no message."""
    return (str(error).strip().splitlines() or [type(error).__name__])[0].rstrip(".")


def lacks_gpu_memory(error: BaseException) -> bool:
    """Returns whether an error says that a GPU is out of memory."""
    return type(error).__name__ == "OutOfMemoryError" or NO_GPU_MEMORY.search(str(error)) is not None
