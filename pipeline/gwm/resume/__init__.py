"""Resumes jobs: defines units of work, finds those that earlier runs have finished, and verifies outputs."""
