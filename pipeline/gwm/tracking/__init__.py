"""Experiment tracking with MLflow: runs, logged models and the model registry."""
