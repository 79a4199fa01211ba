# This config only resumes the outputs that were begun with it. For a new output, use cpu/train.yaml.
segmenter:
  architecture: maskformer
  num_masks: 4
  # Limbs and thin parts need more patches than the usual size has.
  height_px: 364
  width_px: 644
  # A wider head learns the flow's mistakes, such as water that moves with the object.
  hidden_channels: 16
  decoder_layers: 1
  # The published code's features. Keys transfer better than tokens from one video to the next.
  backbone:
    features: keys
    blocks: [5, 7, 9, 11]
objective:
  motion: quadratic
  # With squared residuals, a ring with the mean of both motions halves the loss wherever the outline is uncertain.
  residual: log
  # Without this, water and near scenery join the object's region, because they leave the most flow to explain.
  max_frame_loss: 0.01
  # An untrained network is far above that limit on all frames, where gradients vanish and training would stall.
  # With this weight, they are long enough to be clipped, unless the loss is about 20 times the limit or more.
  motion_weight: 1e9
  appearance_weight: 0
  self_training_weight: 0
  # Every second pixel of the flow: averaging would blur its edges further.
  height_px: 180
  width_px: 320
  flow_resize: nearest
optimizer:
  learning_rate: 3e-3
  warmup_steps: 30
num_steps: 800
batch_size: 4
instance_steps: 0
