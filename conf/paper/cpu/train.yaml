# The paper's method on a CPU, second command: MaskFormer on frozen DINOv2-S, with four regions and the motion loss alone.
#   gwm train flow model --config conf/paper/cpu/train.yaml
# It starts from random weights and has no pseudo-labels. gwm_model/README.md says how it differs from the published config.
segmenter:
  architecture: maskformer
  num_masks: 4
  # Limbs and thin parts need more patches than the usual size has.
  height_px: 364
  width_px: 644
  # The published code's features. Keys transfer better than tokens from one video to the next.
  backbone:
    features: keys
    blocks: [5, 7, 9, 11]
  # Each auto follows the amount of video, and so do the steps.
  reduced_channels: auto
  hidden_channels: auto
  decoder_layers: 1
objective:
  motion: quadratic
  # With squared residuals, a ring with the mean of both motions halves the loss wherever the outline is uncertain.
  residual: log
  # Without this, water and near scenery join the object's region, because they leave the most flow to explain.
  frame_loss_scale: 0.01
  appearance_weight: 0
  self_training_weight: 0
  # Averaging would blur the flow's edges further.
  flow_resize: centre
optimizer:
  learning_rate: auto
  weight_decay: auto
  warmup_steps: 30
  decay_fraction: 1
instance_steps: 0
