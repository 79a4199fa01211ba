"""Asks the video of a static camera what moves and what never does, to correct pseudo-labels and check a detector."""
