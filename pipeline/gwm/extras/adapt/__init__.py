"""Trains a model on the user's own inputs, in steps that each take a model and return one (`steps.py`)."""
