"""The steps of inference that run on the neural network's device (CPU or GPU), led by `Predictor.predict`."""
