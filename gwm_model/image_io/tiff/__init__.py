"""Reads TIFF files with tifffile.

`layout` finds the pages of each frame, by the `axes` of the file. `pixels` decodes a frame, with its `opacity` and
its pixels that have `no_data`.
"""

import re

TIFF_AXES = re.compile(r"[TZCSQ]*YX[TZCSQ]?")
"""Matches the axes that a user may name. It stands here so that checking an option imports no decoder."""
