"""Learning without labels: the motion loss for videos, and a linear probe for photographs."""
