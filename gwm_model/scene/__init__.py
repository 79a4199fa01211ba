"""Estimates the static parts of a video: its camera views, and their backgrounds."""
