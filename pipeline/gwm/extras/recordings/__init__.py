"""Long videos of static cameras, on top of the masks job: per-camera networks, tracks, events, times and a report."""
