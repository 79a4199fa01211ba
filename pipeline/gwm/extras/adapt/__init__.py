"""Learning a model from the user's own inputs: a list of steps, each from a model to a model (`steps.py`)."""
