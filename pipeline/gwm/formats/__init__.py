"""The files that gwm writes and reads back: shards, manifests, models and checkpoints."""
