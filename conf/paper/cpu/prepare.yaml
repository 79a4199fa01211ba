# The paper's method on a CPU, first command: RAFT's flow of a few frames of each video, in both directions.
#   gwm prepare DAVIS2016/JPEGImages/480p flow --config conf/paper/cpu/prepare.yaml
# With more than 40 videos, give four frames for each.
max_frames: 160
skip_motionless: false
estimate_flow:
  estimator: raft_large
  # Six updates outline objects nearly as well as twelve. A larger size than the default of 240 px trains no better.
  iterations: 6
