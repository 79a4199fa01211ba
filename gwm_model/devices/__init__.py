"""What differs between CPUs and GPUs: defaults, copies, memory and the settings of CUDA."""
