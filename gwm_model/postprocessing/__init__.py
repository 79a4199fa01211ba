"""Turns the neural network's probabilities into final masks, separate objects and alpha mattes, on CPUs."""
