"""Regions of interest: the parts of a frame in which gwm looks for objects, as users draw them."""

from gwm.roi.watched import RegionsOfInterest

__all__ = ["RegionsOfInterest"]
