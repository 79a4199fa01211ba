"""What a kind of model gives to gwm: its `Capabilities`, and a `Predictor` that runs it.

A model is a folder with two files: its description in segmenter.json, and its weights in segmenter.safetensors. The
description has a section under the key of the model's kind. Any kind may add `classes`, `class_name`, `class_id`,
`example_images` and `rests_on` beside that section.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from gwm_model.provenance import UNRECORDED, RestsOn
from gwm_model.stills import Downscaler

if TYPE_CHECKING:  # it imports torch
    from gwm_model.inference.predictor import Predictor


@dataclass(frozen=True, slots=True, kw_only=True)
class Capabilities:
    """What a model can do, as far as its description tells. What depends on its weights is in its `Predictor`."""

    name: str
    """What messages call the model, such as "a compact detector"."""
    predicts_foreground: bool = False
    """Whether it returns `NetworkOutput`s, which `refine` postprocesses. If not, it returns `DetectorOutput`s."""
    has_video_mode: bool = False
    """Whether its predictor is a `VideoPredictor`. If not, it takes each frame of a video as a still image, and must
    find instances, because those are what is tracked."""
    has_features: bool = False
    """Whether its predictor has a `segmenter`, whose features can judge motion and label objects for another model."""
    is_trainable: bool = False
    """Whether that segmenter can be trained further, and fitted to examples."""
    own_downscaler: Callable[[float], Downscaler] | None = None
    """From a zoom to what prepares its input, if it chooses the size of its input itself. `tiles` then enlarges that
    input instead of cutting it."""
    describes_objects: bool = False
    """Whether the appearance of its objects in a video is taken from its input, and stored with their masks. If not,
    tracking decodes the video again."""
    exporters: Mapping[str, str] = field(default_factory=dict)
    """For each format of `gwm export` that it has, the `module:function` from a predictor and metadata to the file."""
    rests_on: RestsOn = frozenset({UNRECORDED})
    """The names of the pretrained weights behind it, which `provenance.TERMS` explains."""
    advice_if_unfamiliar: str = "use a model that has learned from such images"
    """What a user can do about images that it flags with `DetectorOutput.is_unfamiliar`."""


class ModelKind(Protocol):
    """The two functions of the module of a kind of model."""

    def capabilities(self, description: Mapping[str, Any]) -> Capabilities:
        """Returns what a model with this segmenter.json can do."""
        ...

    def load(self, folder: Path) -> "Predictor":
        """Loads a model onto the CPU, with default options. Raises ValueError if its files are damaged."""
        ...
