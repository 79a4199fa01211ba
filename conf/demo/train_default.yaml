# gwm demo, second command: the default segmenter, in a short training.
segmenter:
  architecture: residual
objective:
  residual: root # flow of `dis` has gross errors
num_steps: 200
log_every_steps: 10
checkpoint_every_steps: 100
picture_every_steps: 100
