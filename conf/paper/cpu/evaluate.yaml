# The paper's method on a CPU: J under the paper's protocol, without any postprocessing.
#   gwm evaluate model DAVIS2016 --config conf/paper/cpu/evaluate.yaml
#   gwm evaluate model SegTrackv2 dataset=segtrackv2 --config conf/paper/cpu/evaluate.yaml
#   gwm evaluate model DUTS dataset=images protocol=label_free --config conf/paper/cpu/evaluate.yaml
dataset: davis2016
protocol: paper
refine:
  method: none
merge:
  drop_stray_parts: false
