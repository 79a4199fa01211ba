"""Students are small networks that make the masks of fixed cameras quickly. Begin with `job.py`."""
