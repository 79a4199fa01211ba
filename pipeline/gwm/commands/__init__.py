"""The commands of the three jobs. Each reads from top to bottom, and joins its job with the `extras/` it needs."""
