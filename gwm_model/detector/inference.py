"""Runs the instance head on features of the backbone, and hands its output to the decoding."""

from collections.abc import Sequence

import torch
from torch import Tensor

from gwm_model.detector.decoding.merging import HeadViews
from gwm_model.detector.decoding.views import HeadView
from gwm_model.detector.interface import DecodingRequest
from gwm_model.detector.labels.image import LabelledImage
from gwm_model.detector.objects import Instance
from gwm_model.detector.tiles import FeatureExtractor
from gwm_model.networks.segmenter import Segmenter
from gwm_model.postprocessing.boxes import WHOLE_IMAGE, Window


@torch.inference_mode()
def whole_views(segmenter: Segmenter, features: list[Tensor], windows: Sequence[Window]) -> list[HeadViews]:
    """Returns the head's output for a batch of feature maps, each of which covers one window of its image."""
    batch = segmenter.instance_cells(features).cpu().numpy()
    return [
        HeadViews(settings=segmenter.head_settings, whole=HeadView.of(cells, window))
        for cells, window in zip(batch, windows, strict=True)
    ]


def detect_in_frame(
    extractor: FeatureExtractor, frame: LabelledImage, tiles: int | None = None
) -> list[Instance]:
    """Returns the objects of all confidences in a training frame or a crop of one, by default at the model's scale."""
    features = extractor.of_frame(frame, tiles or extractor.segmenter.default_tiles)
    (views,) = whole_views(extractor.segmenter, [features[None]], [WHOLE_IMAGE])
    height, width = frame.objects.shape
    return views.decode(DecodingRequest(size_px=(height, width), image=frame.image, min_confidence=0))
