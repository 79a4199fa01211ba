"""Resumes jobs: cuts their work into units, and finds out which units earlier runs have finished."""
