# The paper's method on a CPU, third command: the regions of each image and their merged mask, without any postprocessing.
#   gwm segment images masks model=model --config conf/paper/cpu/segment.yaml
refine:
  method: none
merge:
  drop_stray_parts: false
write_segments: true
