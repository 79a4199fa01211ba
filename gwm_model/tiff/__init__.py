"""Reads TIFF files with tifffile: which pages make a frame (`layout`), and what a frame shows (`pixels`)."""
