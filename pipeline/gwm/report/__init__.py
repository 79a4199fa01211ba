"""Builds report.html for masks and trained models. Nothing here computes a mask or a score."""
