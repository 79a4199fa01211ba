"""Per-camera networks ("students"), each trained in seconds for one static camera. Begin with `training.py`."""
