# gwm demo --paper, second command: the paper's config for CPUs, at a size that suits the small rendered videos.
extends: ../paper/cpu/train.yaml
segmenter:
  height_px: 224
  width_px: 392
num_steps: 300
log_every_steps: 10
# These two keep the head from learning the halo that the flow of DIS has around each fish.
objective:
  frame_loss_scale: 0.03
optimizer:
  weight_decay: 5
