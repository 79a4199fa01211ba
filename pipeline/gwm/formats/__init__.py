"""The files that gwm writes and reads: shards, manifests, models, checkpoints and annotations."""
