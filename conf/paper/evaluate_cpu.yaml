# This config only resumes the outputs that were begun with it. For a new output, use cpu/evaluate.yaml.
dataset: davis2016
protocol: paper
precision: float32
refine:
  method: none
  remove_bars: false
merge:
  drop_stray_parts: false
