"""Reads TIFF files with tifffile.

`layout` finds the pages of each frame, by the `axes` of the file. `pixels` decodes a frame, with its `opacity` and
its pixels that have `no_data`.

Stacks are read page by page, and what a file leaves open is decided once for all its frames:

- The stacks of an OME file are its stage positions, as is an axis P, R or M beside time. Each is a video of its own.
  Other series and further axes are one video, with the series one after another, because tifffile stores a video so
  that is written in pieces. Each file of a multi-file OME set is read by itself.
- Two channels become magenta and green, three red, green and blue, and more get ImageJ's default colours.
- A file with no other axis than channels is a video if they are more than seven or in colour, because tifffile labels
  plain stacks so. Composites of ImageJ stay one image, as do OME files that describe their channels or come from
  another writer.
- Many pages under 32 pixels wide are one image, because tifffile stores an array of shape (H, W, bands) so.
- Of further bands in each pixel, such as near infrared, only the colours or the first three are read. A band that is
  marked as opacity is transparency, unless it looks like data.
- Among thumbnails, a pyramid and a slide's label, only the largest image is read. In a file without named series, it
  must be among the first six pages.
- NaN, infinity, huge numbers and GDAL's stated value mean no data, as does a usual value such as -9999 or 0 far from
  all others. The top of an integer type stays white, since it may be saturation.
"""

import re

TIFF_AXES = re.compile(r"[TZCSQ]*YX[TZCSQ]?")
"""Matches the axes that a user may name. It stands here so that checking an option imports no decoder."""
