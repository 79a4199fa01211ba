"""The compact detector: a small convolutional network that `gwm distill` trains on the labels of a teacher.

Like `gwm_model`, it knows nothing of jobs, Ray or buckets. `kind.py` offers it to the jobs as a kind of model.
"""
