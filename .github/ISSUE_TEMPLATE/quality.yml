name: Masks are bad
description: A video or image on which the object is missed or its outline is wrong.
labels: [quality]
body:
  - type: textarea
    id: pictures
    attributes:
      label: Frame and mask
      description: The frame, and what `gwm segment` made of it. Share only what you may share.
    validations:
      required: true
  - type: textarea
    id: values
    attributes:
      label: The model
      description: Trained on which videos, with which config (`gwm train … --print-config`), and its `summary.json`.
    validations:
      required: true
  - type: textarea
    id: tried
    attributes:
      label: What was tried
      description: "For example `gwm adapt` with these videos, `input_scales=[1.0,1.5]`, other values of `segmenter.num_masks`."
