"""Readers of the labels that users bring: ground truth, examples and the annotation files of other tools."""
