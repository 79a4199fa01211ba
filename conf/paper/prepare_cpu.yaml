# This config only resumes the outputs that were begun with it. For a new output, use cpu/prepare.yaml.
max_frames: 160
skip_motionless: false
decode:
  # At 240 px, the flow blurs limbs into their background. At 480 px, it is no better than here.
  short_side_px: 360
estimate_flow:
  estimator: raft_large
