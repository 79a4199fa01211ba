"""Reads and writes bytes behind URLs, on disks, in buckets and on the web, with retries."""
