"""The first job: videos become Parquet shards of frames and their optical flow. `job.py` lists its stages."""
