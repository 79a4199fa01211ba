"""The training job: trains a segmenter on flow shards, in one process or with Ray Train. Start at `job.py`."""
