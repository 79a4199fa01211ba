"""Errors that callers must recognise without importing torch, and the text of errors inside messages."""


class OwnNetworkError(Exception):
    """A user's flow network cannot be imported or made, fails, or returns no flow. Its message is one clause."""


def first_line(error: BaseException) -> str:
    """Returns the first line of an error's message without the full stop, or its type's name if it has no message."""
    return (str(error).strip().splitlines() or [type(error).__name__])[0].rstrip(".")
