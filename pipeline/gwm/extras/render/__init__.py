"""Renders overlay videos and cut-outs from masks."""
