"""Everything that runs on the network's device: `ObjectFinder.predict` and its steps."""
