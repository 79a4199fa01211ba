"""The methods of applications. Flow, training and inference import none of them."""
