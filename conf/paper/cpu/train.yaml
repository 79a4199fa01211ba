# The default model with the paper's motion loss alone, for ablations. Its regions are merged by a normalised cut.
#   gwm train flow model --config conf/paper/cpu/train.yaml objective.motion=affine segmenter.num_masks=2
segmenter:
  num_masks: 4
objective:
  motion: quadratic
  residual: log
  frame_loss_scale: 0.01
  pseudo_label_weight: 0
  appearance_weight: 0
  self_training_weight: 0
