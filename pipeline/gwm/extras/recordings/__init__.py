"""Long videos of fixed cameras, on top of the masks job: students, tracks, events, clocks and their report."""
