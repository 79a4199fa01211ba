"""Applications on top of the three jobs. Commands import them, and the jobs never do."""
