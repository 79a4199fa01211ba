"""Decodes video with FFmpeg for `media/video.py`: streams, frame indexes, timing, MP4 tables and pixels."""
