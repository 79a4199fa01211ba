"""The stages of `gwm evaluate`, which score masks or a model against the ground truth."""
