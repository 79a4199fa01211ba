"""Fixed cameras: a student that the labeller teaches directly. Begin with `teaching.py`."""
