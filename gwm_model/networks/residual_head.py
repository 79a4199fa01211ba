"""The default head: the built-in model's logits, plus a probe and a correction that are trained on motion.

It starts as the built-in model, so region 1 is the object from the first step on, and no rule has to choose it. The
probe (`object_probe.py`) transfers to new scenes. The correction fits the training scenes and is wrong for most other
images, so it fades as an image resembles the training frames less. Models of earlier versions have no probe.
"""

from collections.abc import Sequence

import torch
from jaxtyping import Float
from torch import Tensor, nn
from torch.nn import functional as F

from gwm_model.networks.appearance import unit_patches
from gwm_model.networks.heads import IMAGE_CHANNELS, LinearProbe, as_regions, joined
from gwm_model.networks.object_probe import ObjectProbes
from gwm_model.networks.prototypes import NUM_PROTOTYPES, fit_prototypes

CORRECTION_GAIN = 4.0
"""Scales the correction, so that a hundred steps can overrule the built-in model's logits, which reach about 3."""
OUTPUT_WEIGHT = 0.25
SAME_SCENE, FADE = 0.74, 0.25
"""The scene similarity from which the correction applies fully, and the range below it over which it fades to 0.

With DINOv2, other frames of the training videos have 0.75 or more, and most unrelated images 0.3 to 0.5.
Pseudo-labels drive the correction to about -20 on scenery, so even a weight of 0.1 erodes objects in other images."""


class SimilarityGate(nn.Module):
    """Patch features -> the weight of the correction, 0 to 1, by the image's similarity to the training frames.

    The similarity is the mean cosine of the patches with their nearest prototypes. Before `learn`, the weight is 1.
    """

    def __init__(self, channels: int):
        super().__init__()
        self.prototypes = nn.Buffer(torch.zeros(NUM_PROTOTYPES, channels))
        self.full_from = nn.Buffer(torch.zeros(()))

    @torch.no_grad()
    def learn(self, patches: Float[Tensor, "N P C"], *, may_widen: bool = True) -> None:
        """Fits the prototypes to unit patches of random frames by k-means; earlier prototypes count as much as these.

        With `may_widen`, every fourth frame is held out, and the gate's threshold is lowered to their median similarity
        if the corpus is too varied for the prototypes. A head with a probe leaves such a corpus to the probe.
        """
        is_left_out = torch.arange(len(patches), device=patches.device) % 4 == 3
        is_left_out &= may_widen
        self.prototypes.copy_(fit_prototypes(patches[~is_left_out].flatten(0, 1), self.prototypes))
        self.full_from.fill_(SAME_SCENE)
        if is_left_out.any():
            self.full_from.clamp_(max=self.similarity(patches[is_left_out]).median())

    def similarity(self, patches: Float[Tensor, "B P C"]) -> Float[Tensor, " B"]:
        """Returns each image's similarity to the training frames, at most 1."""
        return (patches @ self.prototypes.T).amax(2).float().mean(1)

    def forward(self, features: Float[Tensor, "B C h w"], fade: Tensor | float = FADE) -> Float[Tensor, " B"]:
        """Returns a weight from 0 to 1 for each image, which is higher the more it resembles the training frames."""
        return (1 + (self.similarity(unit_patches(features)) - self.full_from) / fade).clamp(0.0, 1.0)


@torch.no_grad()
def _start_at_zero(hidden: nn.Module, last: nn.Module) -> None:
    """Initialises the correction to output 0, by pairing identical hidden units with opposite output weights.

    Output weights that start at zero would all turn negative on the many background cells, and could then never add a
    small object.
    """
    for parameter in hidden.parameters():
        parameter[1::2] = parameter[::2]
    weight, bias = last.parameters()
    weight[:, ::2], weight[:, 1::2], bias[:] = OUTPUT_WEIGHT, -OUTPUT_WEIGHT, 0.0


class ResidualHead(nn.Module):
    """Backbone maps and the image -> logits of background and object, at 4 times the maps' resolution."""

    def __init__(self, channels: list[int], hidden: int, prior: LinearProbe):
        super().__init__()
        self.prior = prior.requires_grad_(False)
        self.gate = SimilarityGate(channels[-1])
        self.patches = nn.Sequential(
            nn.Conv2d(sum(channels), hidden, 1),
            nn.ReLU(),
            nn.Conv2d(hidden, hidden, 3, padding=1),
            nn.ReLU(),
            nn.Conv2d(hidden, 4 * IMAGE_CHANNELS, 1),
            nn.PixelShuffle(2),
            nn.Upsample(scale_factor=2.0, mode="bilinear"),
        )
        self.colours = nn.Conv2d(3, IMAGE_CHANNELS, 3, padding=1)
        self.output = nn.Sequential(
            nn.ReLU(),
            nn.Conv2d(IMAGE_CHANNELS, IMAGE_CHANNELS, 3, padding=1),
            nn.ReLU(),
            nn.Conv2d(IMAGE_CHANNELS, 1, 1),
        )
        _start_at_zero(self.output[1], self.output[3])
        self.channels = channels
        self.probe: ObjectProbes | None = None
        self.validation_probes: ObjectProbes | None = None
        """Probes that each train on a subset of the videos, for validation. They are not saved with the model."""

    def add_probe(self) -> ObjectProbes:
        """Returns the head's trainable linear probe, after adding an untrained one if it has none."""
        if self.probe is None:
            self.probe = ObjectProbes(self.channels)
        return self.probe

    def prior_logits(self, features: list[Tensor]) -> Float[Tensor, "B 1 h w"]:
        """Returns the built-in saliency model's object logits, upsampled to the size of the head's output."""
        return enlarged(self.prior.linear(joined(features)))

    def forward(self, features: list[Tensor], images: Float[Tensor, "B 3 H W"]) -> Float[Tensor, "B 2 h w"]:
        """Returns background (0) and object logits; in evaluation, learned terms fade on unfamiliar images."""
        maps = joined(features)
        base = self.prior_logits([maps])
        correction = self.correction(maps, images, base.shape[2:])
        change = None if self.probe is None else self.probe(maps)
        if not self.training:
            in_scene = self.gate(features[-1], self._fade())[:, None, None, None]
            correction = correction * in_scene
            if self.probe is not None and change is not None:
                in_new_scenes = self.probe.gated(change, *self.probe.similarities(features[-1]))
                # An empty training scene shows no object, and needs all of the probe to stay empty.
                change = in_scene * change + (1 - in_scene) * in_new_scenes
        if change is not None:
            base = base + enlarged(change)
        return as_regions(base + correction)

    def _fade(self) -> Tensor | float:
        """Returns the range of image similarity over which the learned correction fades; narrower below 4 videos."""
        return FADE if self.probe is None else FADE * (2 * self.probe.trust).clamp(0.25, 1.0).square()

    def correction(
        self, maps: Float[Tensor, "B C i j"], images: Float[Tensor, "B 3 H W"], size: Sequence[int]
    ) -> Float[Tensor, "B 1 h w"]:
        """Returns the learned term that the head adds to the object's logits, before fading on unfamiliar images."""
        small = F.interpolate(images, tuple(size), mode="bilinear", antialias=True)
        correction: Tensor = CORRECTION_GAIN * self.output(self.patches(maps) + self.colours(4 * small - 2))
        return correction


def enlarged(patches: Float[Tensor, "B P i j"]) -> Float[Tensor, "B P h w"]:
    """Upsamples logits from the backbone's patch grid by 4, to the resolution of the predicted masks."""
    return F.interpolate(patches.float(), scale_factor=4.0, mode="bicubic")
