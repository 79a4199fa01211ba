"""Everything that runs on CPUs after the network: `postprocess` and its steps, separate objects and matting."""
