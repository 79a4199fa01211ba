"""The masks job: batch inference writes Parquet shards of masks for images and videos. `job.py` lists its stages."""
