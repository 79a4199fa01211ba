# Flow shards -> segmenter: a U-Net from scratch, no pretrained weights anywhere in training.
#
#   gwm train s3://bucket/flow s3://bucket/model --config conf/train_unet.yaml

segmenter:
  architecture: unet
  # three: near ground, far ground and the object; what shuns the image border is the object
  num_masks: 3
  height_px: 128
  width_px: 224
  hidden_channels: 16

objective:
  residual: root
  self_training_weight: 0 # measured without

num_steps: 700
