"""The decoding that the manual once showed for graphs without metadata. `objects_from_graph` does its work today."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from torch import Tensor

from gwm_model.detector.decoding.merging import HeadViews
from gwm_model.detector.decoding.views import HeadView as NamedCells
from gwm_model.detector.interface import DecodingRequest
from gwm_model.detector.objects import Instance
from gwm_model.detector.settings import Calibration, HeadSettings
from gwm_model.images import Image
from gwm_model.postprocessing.boxes import WHOLE_IMAGE, Window


class HeadView(NamedTuple):
    """The output `cells` of a graph for one image."""

    cells: Tensor
    window: Window = WHOLE_IMAGE
    calibration: Calibration = Calibration()


def find_instances(
    views: Sequence[HeadView], size_px: tuple[int, int], image: Image | None, **options: Any
) -> list[Instance]:
    """Decodes the view of a whole image, and perhaps that of its tiles; `options` are those of `DecodingRequest`."""
    whole, *tiled = (NamedCells.of(view.cells.float().numpy(), view.window) for view in views)
    settings = HeadSettings.of_older_model(views[0].calibration)
    request = DecodingRequest(size_px=size_px, image=image, **options)
    return HeadViews(settings=settings, whole=whole, tiled=tiled[-1] if tiled else None).decode(request)
