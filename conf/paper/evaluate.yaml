# Tables 1 and 2: J with the cluster that fits the ground truth, frame by frame; label_free and oracle come along.
#   gwm evaluate model DAVIS2016 --config conf/paper/evaluate.yaml
#   gwm evaluate model SegTrackv2 dataset=segtrackv2 --config conf/paper/evaluate.yaml
# Merging as in the published code: scikit-learn on keys of ViT-S/8 (the paper's text has ViT-B). Needs scikit-learn.
dataset: davis2016
protocol: paper
precision: float32
refine:
  method: none
  remove_bars: false
merge:
  method: scikit_learn
  drop_stray_parts: false
  features: backbone
  height_px: 128
  backbone:
    name: vit_small_patch8_224.dino
    blocks: [11]
    features: keys
    patch_stride_px: 4
