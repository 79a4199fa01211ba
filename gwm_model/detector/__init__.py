"""The detector finds separate objects, each with a mask, a box and a confidence.

Callers see only `interface` and `objects`. `network`, `loss` and `decoding` lead from features to objects, `tiles` and
`scale` run the instance head at the objects' size, and `labels`, `training` and `calibration` train it. The compact
detector of `gwm distill` builds on this package.

Train on new samples rather than longer on the same ones, or a head fits the errors of its pseudo-labels.
"""
