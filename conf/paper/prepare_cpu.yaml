# The paper's method on a CPU, first command: RAFT's flow of a few frames of each video, at 240 px and in both directions.
#   gwm prepare DAVIS2016/JPEGImages/480p flow --config conf/paper/prepare_cpu.yaml
# The budget suits up to 20 videos. For more, give max_frames eight frames for each.
max_frames: 160
skip_motionless: false
estimate_flow:
  estimator: raft_large
