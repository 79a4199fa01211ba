"""Training without labels: the motion loss, pseudo-labels, self-training and the training step."""
