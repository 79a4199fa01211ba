# Flow as the paper's code has it: RAFT at the frames' own size, to the next two and the previous two frames.
#   gwm prepare DAVIS2016/JPEGImages/480p flow --config conf/paper/prepare.yaml
# To read the .flo files of the authors' code instead, add estimate_flow.files='DAVIS2016/Flows_gap{gap}/480p'.
# The order of the gaps matters: sampling.gaps=first_of_pair draws them in 50, 33, 17 and 0 per cent.
skip_motionless: false
decode:
  short_side_px: null
estimate_flow:
  estimator: raft_large
  iterations: 12
  precision: float32
  gaps: [1, 2, -1, -2]
