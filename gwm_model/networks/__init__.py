"""The segmenter and its parts: backbones, heads, pretrained weights and numeric precision."""
