"""Formats exceptions for use inside error messages."""


def first_line(error: BaseException) -> str:
    """Returns the first line of an error's message without the full stop, or its type's name if it has no message."""
    return (str(error).strip().splitlines() or [type(error).__name__])[0].rstrip(".")
