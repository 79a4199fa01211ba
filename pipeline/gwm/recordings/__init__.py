"""What hours of video need: regions to watch, students that stand in for the model, tracks and events."""
