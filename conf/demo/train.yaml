# gwm demo, second command: the default model, in a short training and without its instance head.
segmenter:
  height_px: 196
  width_px: 350
num_steps: 150
optimizer:
  warmup_steps: 30
instance_steps: 0
log_every_steps: 10
