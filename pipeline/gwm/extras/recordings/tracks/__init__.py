"""Tracking gives each object in a video's masks one track ID. Begin with `job.py`."""
