"""Turns the masks of a video into tracks: `detection.py` separates each frame's objects, `linking.py` links them."""
