"""The part of the default model that transfers to new scenes: a linear probe, gated by the trained objects.

The probe is a change of the built-in model's weights. A ridge keeps it small, so it cannot memorise the training
scenes. It would still harm images of other things, so it counts only as far as an image shows a trained object.
Its values were chosen on the pairs traffic, fish and actors of infra/benchmarks/new_scenes.py.
"""

import torch
from jaxtyping import Float
from torch import Tensor, nn
from torch.nn import functional as F

from gwm_model.networks.appearance import unit_patches
from gwm_model.networks.prototypes import NUM_PROTOTYPES, fit_prototypes

WEIGHT_GAIN, SHIFT_GAIN = 2.0, 30.0
"""Scale factors that set the effective learning rates of a probe's weight and bias, as Adam's steps have one size."""
TOP_PATCHES = 4
"""The object score averages this many best-matching patches, so that small objects count as much as large ones."""
IMAGE_GATE = 0.6, 0.7
"""The probe counts not at all up to the first object score, and fully from the second. Unrelated images have 0.3 to
0.55, and new scenes with the object 0.7 to 0.85."""
PATCH_GATE = 0.4, 0.6
"""The range of a patch's similarity to the trained objects over which the gate on raising its logit opens."""
CONTRAST_GATE = -0.03, 0.03
"""The range of a patch's contrast (similarity to the objects minus that to the background) over which the probe may
raise its logit. Patches of small objects include surroundings, so otherwise a probe for cars raises the whole road."""
CONTRAST_GAIN, MAX_CONTRAST = 8.0, 0.15
"""Gain and limit of the contrast that is added to the logits; pseudo-labels miss still objects, so logits run low."""
MAX_LOWERING = 1.0
"""Most that a probe may lower a logit in new scenes, so that it cannot erase confident objects of other kinds."""
TRUSTED_VIDEOS = 8
"""A probe trained on fewer videos than this has seen few kinds of objects, so it lowers logits proportionally less."""


class ObjectProbes(nn.Module):
    """Linear probes that adjust the built-in model's logits, each with k-means centres of objects and scenery."""

    def __init__(self, channels: list[int], count: int = 1):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(count, sum(channels)))
        self.shift = nn.Parameter(torch.zeros(count))
        self.centre = nn.Buffer(torch.zeros(sum(channels)))
        """The mean feature of the training frames. Without it, every change of a weight would shift all logits.
        `selected` probes have a row each, as they may train on different frames."""
        self.prototypes = nn.Buffer(torch.zeros(count, NUM_PROTOTYPES, channels[-1]))
        self.scenery = nn.Buffer(torch.zeros(count, NUM_PROTOTYPES, channels[-1]))
        self.trust = nn.Buffer(torch.zeros(count))

    @torch.no_grad()
    def selected(self, probes: list[int]) -> "ObjectProbes":
        """Returns copies of the probes with these indices, which may repeat."""
        deepest = self.prototypes.shape[2]
        other = ObjectProbes([self.weight.shape[1] - deepest, deepest], len(probes)).to(self.centre.device)
        other.centre = nn.Buffer(torch.zeros_like(other.weight))
        own = self.state_dict() | {"centre": self.centre.expand_as(self.weight)}
        other.load_state_dict({name: own[name][probes] for name in own})
        return other

    @torch.no_grad()
    def learn_prototypes(
        self, probe: int, objects: Float[Tensor, "N C"], scenery: Float[Tensor, "M C"], num_videos: int
    ) -> None:
        """Updates one probe's k-means centres of object and of scenery, from L2-normalised patch features."""
        for prototypes, patches in ((self.prototypes, objects), (self.scenery, scenery)):
            if len(patches):
                prototypes[probe] = fit_prototypes(patches, prototypes[probe])
        self.trust[probe].clamp_(min=min(1.0, num_videos / TRUSTED_VIDEOS))

    def forward(self, maps: Float[Tensor, "B C h w"]) -> Float[Tensor, "B P h w"]:
        """Returns what each probe adds to the built-in model's patch logits."""
        weight = WEIGHT_GAIN * self.weight
        bias = SHIFT_GAIN * self.shift - (weight * self.centre).sum(1)
        return F.conv2d(maps, weight[..., None, None]).float() + bias[:, None, None]

    def penalty(self) -> Float[Tensor, " P"]:
        """Returns each probe's ridge penalty: the squared distance of its weights from the built-in model's."""
        return (WEIGHT_GAIN * self.weight).square().sum(1)

    def object_score(self, deepest: Float[Tensor, "B C h w"]) -> Float[Tensor, "B P"]:
        """Returns how much each image's most similar patches resemble the trained objects, from 0 to 1."""
        return score_of(_similarity(unit_patches(deepest), self.prototypes))

    def similarities(
        self, deepest: Float[Tensor, "B C h w"]
    ) -> tuple[Float[Tensor, "B P N"], Float[Tensor, "B P N"]]:
        """Returns each patch's similarity to the trained objects and to their scenery; training changes neither."""
        patches = unit_patches(deepest)
        return _similarity(patches, self.prototypes), _similarity(patches, self.scenery)

    def gated(
        self,
        change: Float[Tensor, "B P h w"],
        similarity: Float[Tensor, "B P N"],
        to_scenery: Float[Tensor, "B P N"],
    ) -> Float[Tensor, "B P h w"]:
        """Limits the probes' `change` to the logits in unseen scenes, by the `similarities` of their patches.

        A probe knows only the training scenery, and may take other scenery for objects. So it raises only patches
        that resemble a trained object more than they resemble the scenery.
        """
        contrast = (similarity - to_scenery).reshape(change.shape)
        change = change + CONTRAST_GAIN * contrast.clamp(-MAX_CONTRAST, MAX_CONTRAST)
        may_rise = _ramp(similarity, *PATCH_GATE).reshape(change.shape) * _ramp(contrast, *CONTRAST_GATE)
        gated = change.clamp_min(0) * may_rise + change.clamp(-MAX_LOWERING, 0.0) * self.trust[:, None, None]
        return gated * _ramp(score_of(similarity), *IMAGE_GATE)[..., None, None]


def _similarity(
    patches: Float[Tensor, "B N C"], prototypes: Float[Tensor, "P K C"]
) -> Float[Tensor, "B P N"]:
    """Returns the cosine similarity of each L2-normalised patch feature to its nearest k-means centre."""
    cosines = F.linear(patches, prototypes.flatten(0, 1))
    return torch.unflatten(cosines, 2, prototypes.shape[:2]).amax(3).mT.float()


def score_of(similarity: Float[Tensor, "B P N"]) -> Float[Tensor, "B P"]:
    """Returns each image's object score, from its patches' similarity to the trained objects."""
    padded = F.pad(similarity, (0, TOP_PATCHES))  # a tiny image has fewer patches
    return padded.topk(TOP_PATCHES).values.mean(2).clamp(0.0, 1.0)


def _ramp(values: Tensor, closed: float, opened: float) -> Tensor:
    return ((values - closed) / (opened - closed)).clamp(0.0, 1.0)
