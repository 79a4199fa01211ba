# Table 1, MaskFormer, as the published code trains it: J 79.5 on DAVIS 2016, 78.3 on SegTrack v2, 77.4 on FBMS 59.
# This config is also the row "quadratic, K = 4" of Table 2 (oracle 81.5). The others of its rows differ by two options, as
# in objective.motion=affine segmenter.num_masks=2; infra/benchmarks/paper/published.yaml has their figures.
#   gwm train flow model --config conf/paper/train.yaml
# What still differs: gwm_model/README.md. Cost: ViT-B/8 at stride 4 takes about 0.4 TFLOP a frame, once; a frame's
# features and flow take 17 MB of the cache (cache.max_bytes).
segmenter:
  architecture: maskformer
  num_masks: 4
  height_px: 128
  width_px: 224
  backbone:
    name: vit_base_patch8_224.dino
    blocks: [5, 7, 9, 11]
    features: keys
    patch_stride_px: 4
  hidden_channels: 256
  image_skip: false
objective:
  kind: composite
  flow_normalization: none
  residual: squared
  appearance_weight: 0
  self_training_weight: 0
  motion_weight: 0.03
  height_px: 480
  width_px: 854
  flow_resize: nearest
optimizer:
  learning_rate: 1.5e-4
  weight_decay: 0.01
  warmup_steps: 1500
  schedule: poly
  max_gradient_norm: 0.01
sampling:
  frames: by_video
  gaps: first_of_pair
precision: float32
num_steps: 20000
batch_size: 8
seed: 42
checkpoint_every_steps: 5000
