# The paper's method on a CPU, first command: RAFT's flow of a few frames of each video, in both directions.
#   gwm prepare DAVIS2016/JPEGImages/480p flow --config conf/paper/prepare_cpu.yaml
max_frames: 160
skip_motionless: false
decode:
  # At 240 px, the flow blurs limbs into their background. At 480 px, it is no better than here.
  short_side_px: 360
estimate_flow:
  estimator: raft_large
