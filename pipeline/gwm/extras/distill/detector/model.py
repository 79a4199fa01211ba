"""A compact detector with all that it stores. Its two files have the same names as those of a segmenter."""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import torch
from jaxtyping import Float
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from torch import Tensor

from gwm.extras.distill.detector.network import CompactNetwork
from gwm.extras.distill.detector.recipes import COMPACT_KEY, RECIPES, rests_on_of
from gwm.extras.distill.detector.scale import Pyramid
from gwm_model import provenance
from gwm_model.config import CONFIG_FILE, MIN_CONFIDENCE, WEIGHTS_FILE, require
from gwm_model.detector.objects import Category
from gwm_model.errors import first_line

FORMAT_VERSION = 1
SCENES = "scenes"
"""The name of `CompactDetector.scenes` in the weights file."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CompactDetector:
    """A compact network, the pyramid that it was trained for, its classes and its calibration."""

    network: CompactNetwork
    pyramid: Pyramid
    classes: tuple[Category, ...] = ()
    """The classes that it tells apart, in the order of its logits: none, or at least two."""
    class_name: str | None = None
    class_id: int | None = None
    example_images: Mapping[str, str] = field(default_factory=dict)
    """This, `class_name` and `class_id` are as in `Segmenter`."""
    threshold: float = MIN_CONFIDENCE
    """The score that is reported as the default `min_confidence`."""
    scenes: Float[Tensor, "S E"] | None = None
    """The embeddings of some training images, of unit length."""
    min_resemblance: float = 0.0
    """An image is unfamiliar if its cosine similarity to all `scenes` is lower than this."""
    rests_on: provenance.RestsOn = frozenset()
    """The pretrained weights behind it, besides its backbone's."""
    trained_on: provenance.VideoMarks = frozenset({provenance.UNRECORDED})
    """The videos that its teacher has trained on. Those of its own images are not recorded."""

    def __post_init__(self) -> None:
        require(0 < self.threshold < 1, "the threshold must lie between 0 and 1")

    def save_pretrained(self, folder: Path | str) -> None:
        """Writes the weights and their description into an existing folder."""
        tensors = self.network.state_dict()
        if self.scenes is not None:
            tensors[SCENES] = self.scenes
        save_file(
            {name: tensor.cpu().contiguous() for name, tensor in tensors.items()}, Path(folder, WEIGHTS_FILE)
        )
        Path(folder, CONFIG_FILE).write_text(json.dumps(self.description(), indent=2, sort_keys=True) + "\n")

    def description(self) -> dict[str, Any]:
        """Returns the content of its segmenter.json."""
        name = self.network.recipe.name
        network = {"network": name} if name else {}
        description = {
            "format_version": FORMAT_VERSION,
            COMPACT_KEY: {
                **network,
                "pyramid": asdict(self.pyramid),
                "threshold": self.threshold,
                "min_resemblance": self.min_resemblance,
            },
            "classes": [category._asdict() for category in self.classes],
            "class_name": self.class_name,
            **({} if self.class_id is None else {"class_id": self.class_id}),
            "example_images": self.example_images,
            provenance.KEY: sorted(self.rests_on | provenance.of_backbone(self.network.recipe.backbone)),
        }
        return provenance.with_videos(description, self.trained_on)


def load_compact_detector(folder: Path) -> CompactDetector:
    """Loads a compact detector onto the CPU. Raises ValueError if its files are damaged or do not match."""
    try:
        description = json.loads((folder / CONFIG_FILE).read_text())
        require(description["format_version"] == FORMAT_VERSION, "a later version of gwm has written it")
        settings = description[COMPACT_KEY]
        name = settings.get("network")
        require(name in RECIPES, f"its network, {name}, needs a later version of gwm")
        classes = tuple(Category(int(entry["id"]), str(entry["name"])) for entry in description["classes"])
        weights = load_file(folder / WEIGHTS_FILE)
        scenes = weights.pop(SCENES, None)
        with torch.random.fork_rng([]):  # the initial weights must not use up the caller's random numbers
            network = CompactNetwork(max(1, len(classes)), recipe=RECIPES[name])
        network.load_state_dict(weights)
        return CompactDetector(
            network=network.eval(),
            pyramid=Pyramid(**settings["pyramid"]),
            classes=classes,
            class_name=description["class_name"],
            class_id=description.get("class_id"),
            example_images=dict(description["example_images"]),
            threshold=float(settings["threshold"]),
            scenes=None if scenes is None else scenes.clone(),
            min_resemblance=float(settings["min_resemblance"]),
            rests_on=rests_on_of(description, RECIPES[name]),
            trained_on=provenance.videos_in(description),
        )
    except (KeyError, TypeError, ValueError, AttributeError, RuntimeError, SafetensorError) as error:
        raise ValueError(f"{folder} holds no usable compact detector: {first_line(error)}.") from error
