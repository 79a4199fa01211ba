"""The compact detector: a small convolutional network that `gwm distill` trains on the labels of a teacher.

Like `gwm_model`, it knows nothing of jobs, Ray or buckets. `kind.py` offers it to the jobs as a kind of model.

It gains nothing reliable from more pseudo-labels, a lower learning rate in the backbone, frozen batch normalisation or
a wider pyramid.

The instance head and the compact detector share their labelled images, the drawing of example boxes, mirroring, the
mapping of tones, the IoU of distances, the metrics and the scale of confidences. The rest differs for these reasons:

- The head ignores pixels, because motion that SAM 2 cannot explain has any shape. The compact detector ignores boxes,
  which is how a teacher's doubtful objects come.
- The head's cut-outs are pasted so that they touch, because motion cannot separate touching objects. The compact
  detector's labels separate them already, so its pasted objects keep their places and overlap little.
- The head uses tiles, because its backbone sees a fixed size. The compact network takes any size, but knows only
  objects that fit its training crops, so it uses an image pyramid.
- Every cell of an object votes in the head, whose masks come from these votes. The compact detector has separate
  outputs for masks, and only cells near a centre predict a box.
- The head decodes in NumPy. The compact detector decodes in torch, because that is part of its ONNX graph.
"""
