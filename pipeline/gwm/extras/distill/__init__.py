"""`gwm distill`: a teacher labels a sample of the inputs, and a compact detector is trained on these labels."""
