"""Reads labelled objects and pairs them with images, for `gwm evaluate`, `validation=` and `examples=`."""
