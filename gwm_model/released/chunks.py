"""Lets programs read the fields that every chunk once had, whichever of today's types it is."""

from typing import Any

FORMER_DEFAULTS = {
    "frame_index": (),
    "video": "",
    "window_start": 0,
    "height_px": 0,
    "width_px": 0,
    "is_continued": False,
    "loaded": None,
    "regions": None,
    "masks": None,
}


def former_field(self: Any, name: str) -> Any:
    """The `__getattr__` of chunks: a field of the wrapped chunk, or its former default."""
    if name != "chunk" and not name.startswith("_"):
        if hasattr(self, "chunk"):
            return getattr(self.chunk, name)
        if name in FORMER_DEFAULTS:
            return FORMER_DEFAULTS[name]
    raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
