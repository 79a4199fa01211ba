"""The compact detector: a small convolutional network that `gwm distill` trains on the labels of a teacher."""
