# Without RAFT's weights and those that learned from ECSSD, first command: OpenCV's DIS, which has no weights.
#   gwm prepare videos flow max_frames=160 --config conf/commercial/prepare.yaml
estimate_flow:
  estimator: dis
