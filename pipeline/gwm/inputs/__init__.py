"""Finds inputs and reads their bytes from files, archives and the web. Also holds the sandbox for decoders."""
