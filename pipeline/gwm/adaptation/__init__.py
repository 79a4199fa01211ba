"""Trains a model on the user's own inputs, in steps that each take a model and return one (`steps.py`).

`gwm adapt` and `gwm segment` run these steps. Recordings, distilling and `gwm review` build on them.
"""
