# The values with which the training in half/ began.
batch_size: 4
num_steps: 60
checkpoint_every_steps: 4
log_every_steps: 2
picture_every_steps: 1000
segmenter:
  backbone: {name: resnet18, weights: none, blocks: [0]}
  decoder_layers: 0
  hidden_channels: 8
  num_masks: 2
  height_px: 64
  width_px: 96
