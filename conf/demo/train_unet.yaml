# gwm demo, second command, where DINOv2's weights are not at hand: a small U-Net from scratch.
segmenter:
  architecture: unet
  num_masks: 2
  height_px: 80
  width_px: 144
  hidden_channels: 8
objective:
  residual: root # flow of `dis` has gross errors
optimizer:
  learning_rate: 3e-3
  warmup_steps: 50
num_steps: 400
batch_size: 8
log_every_steps: 10
checkpoint_every_steps: 200
picture_every_steps: 200
