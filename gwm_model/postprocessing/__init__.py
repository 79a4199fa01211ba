"""Everything that runs on CPUs after the network: `postprocess` and its steps, matting and tracking."""
