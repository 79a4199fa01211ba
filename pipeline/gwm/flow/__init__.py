"""The flow job: turns videos into Parquet shards of frames and their optical flow. `job.py` lists its stages."""
