"""Reads image files of any format and bit depth, with their metadata. `decoding.py` is the entry point."""
