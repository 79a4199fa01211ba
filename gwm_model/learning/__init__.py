"""Training: the motion loss, pseudo-labels, self-training, and the update step of every network."""
