"""The name under which `inference.py` imports the labelled image."""

from gwm_model.detector.labels.image import LabelledImage

LabelledFrame = LabelledImage
