# Without RAFT's weights and those that learned from ECSSD, third command: the guided filter in place of the mask refiner.
#   gwm segment photos masks model=model --config conf/commercial/segment.yaml
#   gwm evaluate model DAVIS --config conf/commercial/segment.yaml
refine:
  method: guided_filter
