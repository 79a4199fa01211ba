# Without RAFT's weights and those that learned from ECSSD, second command: a MaskFormer from scratch on frozen DINOv2.
#   gwm train flow model --config conf/commercial/train.yaml
# It learns from the motion loss alone, so it needs a moving camera, and gets no instance head.
segmenter:
  architecture: maskformer
  num_masks: 4
  # Keys transfer better than tokens from one video to the next.
  backbone:
    features: keys
    blocks: [5, 7, 9, 11]
  reduced_channels: auto
  decoder_layers: 1
# The default head's robust loss, without the two terms that a head from scratch otherwise gets.
objective:
  residual: log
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
