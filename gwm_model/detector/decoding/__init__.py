"""Turns the output of the instance head into objects: first boxes, then their masks, then one list for the image."""
