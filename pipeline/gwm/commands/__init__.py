"""The commands that join jobs and applications. A command of one application alone is in its folder in `extras/`."""
