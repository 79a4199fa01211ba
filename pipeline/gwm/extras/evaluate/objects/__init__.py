"""Scores separate objects against true boxes or instances, for `gwm evaluate` and the validation of `gwm train`."""
