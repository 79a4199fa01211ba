"""Masks of a video become tracks: objects are separated in each frame, and linked through time."""
