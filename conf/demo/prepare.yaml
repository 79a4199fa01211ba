# gwm demo, first command: RAFT's flow, at a size that suits the small rendered videos.
decode:
  short_side_px: 160
