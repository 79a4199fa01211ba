# gwm demo --paper, first command: the paper's config for CPUs, at a size that suits the small rendered videos.
extends: ../paper/cpu/prepare.yaml
decode:
  short_side_px: 160
