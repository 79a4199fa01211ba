# Table 1, MaskFormer, as the published code trains it: J 79.5 on DAVIS 2016, 78.3 on SegTrack v2, 77.4 on FBMS 59.
# This config is also the row "quadratic, K = 4" of Table 2 (oracle 81.5). The others of its rows differ by two options, as
# in objective.motion=affine segmenter.num_masks=2; infra/benchmarks/paper/published.yaml has their figures.
#   gwm train flow model --config conf/paper/train.yaml
# Cost: ViT-B/8 at stride 4 takes about 0.4 TFLOP a frame, once; a frame's features and flow take 17 MB of the cache
# (cache.max_bytes).
#
# These differences from the paper and its code remain with the configs of this folder:
# - Checkpoint: they take the best on the evaluation set, by ground truth. gwm takes the last.
# - Solver: they take the QR of a P x 6 matrix for each region, and exit where that fails. gwm solves 6 x 6 sums with a
#   ridge, which gives the same values and gradients.
# - Input: they resize bicubically without antialiasing, and gwm bilinearly with it.
# - Pixel decoder: their tower and deepest level share one normalisation of 32 groups. They have nearest upsampling, 1 x 1
#   convolutions with padding 1, a crop of 2 px, and a last 3 x 3 convolution. gwm has a normalisation of 8 groups for each
#   layer, bilinear upsampling, no crop, and a last 1 x 1 convolution.
# - Query decoder: they have dropout 0.1 in attention, network and residuals, and a network of 2048. gwm has it in attention
#   alone, a network of four times the width, and logits that are divided by the square root of the channels.
# - Weight decay: they spare norms and embeddings. gwm spares norms, biases and queries.
# - Flow: they pad frames to a multiple of 8, and leave the padding in. gwm cuts it off.
# - U-Net: theirs is unpublished, and their later code has batch normalisation. gwm's has group normalisation.
# - Joint training: each of their datasets has its own gaps. gwm has one set of gaps for all flow datasets.
# - Still images: they feed these at their own size, and crop CUB to a square. gwm feeds them at the segmenter's size.
# - Scores of still images: to their accuracy, IoU and best F over thresholds, gwm adds the F of contours.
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
