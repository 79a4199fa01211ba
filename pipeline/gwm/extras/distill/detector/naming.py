"""Gives the teacher's objects the classes of the examples, by a linear probe on the backbone's features of crops."""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace

import cv2
import numpy as np
import torch
from jaxtyping import Float
from torch import Tensor
from torch.nn import functional as F

from gwm_model.cores import in_lists
from gwm_model.detector.labels.boxes import BoxExample
from gwm_model.detector.labels.image import UNKNOWN_CLASS, LabelledImage
from gwm_model.images import Image, as_pixels, resize_image
from gwm_model.networks.backbone import Backbone
from gwm_model.networks.precision import autocast
from gwm_model.postprocessing.boxes import Boxes, centre


@dataclass(frozen=True, slots=True, kw_only=True)
class NamingSettings:
    """The tuned values of the probe."""

    crop_patches: int = 5
    context: float = 1.15
    """A crop is a square of this many times its box's longer side."""
    jitter: float = 0.08
    """The edges of an example's box are moved by up to this share of its sides."""
    crops_per_class: int = 48
    weight_decay: float = 0.05
    num_iterations: int = 60
    min_probability: float = 0.6
    """An object whose best class is less probable teaches no class."""
    min_certainty: float = 0.4
    """Nor does a less certain object, which may be none."""


NAMING = NamingSettings()
CROPS_AT_ONCE = 32


@dataclass(frozen=True, slots=True)
class ClassProbe:
    """Logistic regression on the features of crops."""

    weight: Float[Tensor, "F C"]
    centre: Float[Tensor, " F"]

    def classify(self, backbone: Backbone, labelled: LabelledImage) -> LabelledImage:
        """Gives each object of an image its class, or UNKNOWN_CLASS."""
        classes = np.full(len(labelled.boxes), UNKNOWN_CLASS)
        is_certain = labelled.certainties >= NAMING.min_certainty
        if is_certain.any():
            features = _features(backbone, labelled.image, labelled.boxes[is_certain])
            probabilities, best = ((features - self.centre) @ self.weight).softmax(1).max(1)
            classes[is_certain] = best.where(probabilities >= NAMING.min_probability, UNKNOWN_CLASS).numpy()
        return replace(labelled, classes=classes)


def fit_class_probe(backbone: Backbone, examples: Sequence[BoxExample], names: Sequence[str]) -> ClassProbe:
    """Fits the probe to jittered crops of the examples' objects. All classes weigh the same."""
    random = np.random.default_rng(0)
    counts = Counter(name for example in examples for name in example.categories)
    features = []
    classes: list[int] = []
    for example in (example for example in examples if example.categories):
        repeats = [math.ceil(NAMING.crops_per_class / counts[name]) for name in example.categories]
        boxes = example.boxes.repeat(repeats, 0)
        shifts = NAMING.jitter * random.uniform(-1, 1, boxes.shape) * np.tile(boxes[:, 2:] - boxes[:, :2], 2)
        features.append(_features(backbone, as_pixels(example.image), boxes + shifts))
        classes += np.repeat([*map(names.index, example.categories)], repeats).tolist()
    return _logistic_regression(torch.cat(features), torch.tensor(classes), len(names))


def _logistic_regression(features: Tensor, classes: Tensor, num_classes: int) -> ClassProbe:
    class_weights = 1 / classes.bincount(minlength=num_classes).clamp(min=1)
    mean = F.normalize(class_weights[classes], p=1, dim=0) @ features
    spread = features.std(0).clamp(min=1e-6)
    standardised = (features - mean) / spread
    weight = torch.zeros(features.shape[1], num_classes, requires_grad=True)
    optimizer: torch.optim.Optimizer = torch.optim.LBFGS(
        [weight], max_iter=NAMING.num_iterations, line_search_fn="strong_wolfe"
    )

    def closure() -> float:
        optimizer.zero_grad()
        loss = F.cross_entropy(standardised @ weight, classes, class_weights)
        loss = loss + NAMING.weight_decay * weight.square().sum()
        torch.autograd.backward(loss)
        return loss.item()

    optimizer.step(closure)
    return ClassProbe(weight.detach() / spread[:, None], mean)


@torch.no_grad()
def _features(backbone: Backbone, image: Image, boxes: Boxes) -> Float[Tensor, "N F"]:
    """Returns the means of each crop's inner patches and of all its patches, for each feature map."""
    side_px = NAMING.crop_patches * backbone.multiple_px
    device = backbone.mean.device
    features = []
    for batch in in_lists(boxes, CROPS_AT_ONCE):
        crops = torch.from_numpy(np.stack([_crop(image, box, side_px) for box in batch])).to(device)
        with autocast(device, "auto"):
            maps = torch.cat(backbone(crops.permute(0, 3, 1, 2) / 255), 1).float()
        features.append(torch.cat([maps[..., 1:-1, 1:-1].mean((2, 3)), maps.mean((2, 3))], 1))
    return torch.cat(features).cpu()


def _crop(image: Image, box: Boxes, side_px: int) -> Image:
    length_px = max(2, round(NAMING.context * float((box[2:] - box[:2]).max())))
    return resize_image(
        cv2.getRectSubPix(image, (length_px, length_px), centre(box).tolist()), side_px, side_px
    )
