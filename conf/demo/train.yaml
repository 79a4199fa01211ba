# gwm demo, second command: the default model, in a short training and without its instance head.
segmenter:
  height_px: 224
  width_px: 392
num_steps: 200
# With this scale and this weight decay, the head learns less of the halo that the flow has around each fish.
objective:
  frame_loss_scale: 0.03
optimizer:
  warmup_steps: 30
  weight_decay: 5
instance_steps: 0
log_every_steps: 10
