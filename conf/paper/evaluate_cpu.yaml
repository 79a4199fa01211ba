# The paper's method on a CPU, third command: J under the paper's protocol, without any postprocessing.
#   gwm evaluate model DAVIS2016 --config conf/paper/evaluate_cpu.yaml
# Each frame's regions are merged by a normalised cut of their DINOv2 features.
dataset: davis2016
protocol: paper
precision: float32
refine:
  method: none
  remove_bars: false
merge:
  drop_stray_parts: false
