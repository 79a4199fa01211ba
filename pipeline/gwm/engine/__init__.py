"""Runs jobs: stages and their executor, Ray and its workers, devices, failures and progress. Start with `run.py`."""
