"""The second job: a segmenter is trained on flow shards, in one process or with Ray Train. Begin with `job.py`."""
