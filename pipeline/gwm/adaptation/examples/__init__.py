"""The labelled examples of `examples=`: their files, their images, and the fitting of a model to them."""
