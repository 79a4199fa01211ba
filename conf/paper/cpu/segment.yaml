# The regions of each image and their merged mask, without any refinement. gwm segment gives better masks without this config.
#   gwm segment images masks model=model --config conf/paper/cpu/segment.yaml
refine:
  method: none
merge:
  drop_stray_parts: false
write_segments: true
