"""Runs a model outside a job: `gwm.load`, `gwm.AddMasks`, `gwm serve` and the MLflow model."""
