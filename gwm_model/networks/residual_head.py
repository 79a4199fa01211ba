"""What a head needs to build on the built-in model: that model's logits, a linear probe, and the scene gate.

The probe (`object_probe.py`) transfers to new scenes. The rest of a head fits the training scenes and is wrong for most
other images, so it fades as an image resembles the training frames less.
"""

import torch
from jaxtyping import Float
from torch import Tensor, nn
from torch.nn import functional as F

from gwm_model.networks.appearance import unit_patches
from gwm_model.networks.heads import LinearProbe
from gwm_model.networks.object_probe import ObjectProbes
from gwm_model.networks.prototypes import NUM_PROTOTYPES, fit_prototypes

SAME_SCENE, FADE = 0.74, 0.25
"""The scene similarity from which the head applies fully, and the range below it over which it fades to 0.

With DINOv2, other frames of the training videos have 0.75 or more, and most unrelated images 0.3 to 0.5.
Pseudo-labels drive a head's logits to about -20 on scenery, so even a weight of 0.1 erodes objects in other images."""


class SimilarityGate(nn.Module):
    """Patch features -> the weight of the head, 0 to 1, by the image's similarity to the training frames.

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


class ResidualHead(nn.Module):
    """The base of the heads that correct the built-in model's logits."""

    def __init__(self, channels: list[int], prior: LinearProbe):
        super().__init__()
        self.prior = prior.requires_grad_(False)
        self.gate = SimilarityGate(channels[-1])
        self.channels = channels
        self.probe: ObjectProbes | None = None
        self.validation_probes: ObjectProbes | None = None
        """Probes that each train on a subset of the videos, for validation. They are not saved with the model."""

    def add_probe(self) -> ObjectProbes:
        """Returns the head's trainable linear probe, after adding an untrained one if it has none."""
        if self.probe is None:
            self.probe = ObjectProbes(self.channels)
        return self.probe

    def gated_base(
        self, maps: Float[Tensor, "B C i j"], deepest: Float[Tensor, "B D i j"]
    ) -> tuple[Float[Tensor, "B 1 h w"], Float[Tensor, "B 1 1 1"]]:
        """Returns the object logits of the built-in model with the gated probe, and the scene gate's weight."""
        base = enlarged(self.prior.linear(maps))
        in_scene = self.gate(deepest, self._fade())[:, None, None, None]
        if self.probe is None:
            return base, in_scene
        change = self.probe(maps)
        in_new_scenes = self.probe.gated(change, *self.probe.similarities(self.deepest_of(maps)))
        # An empty training scene shows no object, and needs all of the probe to stay empty.
        return base + enlarged(in_scene * change + (1 - in_scene) * in_new_scenes), in_scene

    def deepest_of(self, maps: Float[Tensor, "B C i j"]) -> Float[Tensor, "B D i j"]:
        """Returns the deepest of the joined maps. In a CNN, it has a coarser grid before they are joined."""
        return maps[:, -self.channels[-1] :]

    def _fade(self) -> Tensor | float:
        """Returns the range of image similarity over which the head fades; narrower below 4 videos."""
        return FADE if self.probe is None else FADE * (2 * self.probe.trust).clamp(0.25, 1.0).square()


def enlarged(patches: Float[Tensor, "B P i j"]) -> Float[Tensor, "B P h w"]:
    """Upsamples logits from the backbone's patch grid by 4, to the resolution of the predicted masks."""
    return F.interpolate(patches.float(), scale_factor=4.0, mode="bicubic")
