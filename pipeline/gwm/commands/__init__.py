"""The commands prepare, train and segment. Each one combines its job with the `extras/` that it needs."""
