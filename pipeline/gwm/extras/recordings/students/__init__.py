"""Per-camera networks, called students, which segment static cameras quickly. Begin with `job.py`."""
