# gwm demo, second command, where GWM_BACKBONE_WEIGHTS names other weights than the published ones: a mask decoder.
segmenter:
  architecture: maskformer
  num_masks: 2
  height_px: 168
  width_px: 308
  hidden_channels: 64
  decoder_layers: 3
objective:
  residual: root # flow of `dis` has gross errors
optimizer:
  learning_rate: 1e-3
  warmup_steps: 50
num_steps: 300
batch_size: 8
log_every_steps: 10
checkpoint_every_steps: 150
picture_every_steps: 150
