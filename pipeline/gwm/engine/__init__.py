"""Runs jobs: stages and their executor, Ray and its workers, devices, failures and progress. Begin with `run.py`."""
