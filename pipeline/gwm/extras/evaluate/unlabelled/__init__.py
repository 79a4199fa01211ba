"""Comparisons without ground truth: of a model with the pseudo-labels of flow, and of two outputs of masks."""
