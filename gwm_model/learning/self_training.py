"""Self-training: the network's own masks, sharpened, are its pseudo-labels.

In training, masks are sharpened by the flow and then by the image's edges, and the network learns to predict the
sharpened masks from the image alone. The two complement each other: flow separates objects but is smooth at their
borders, and edges are sharp but do not only belong to objects.
"""

import torch
from jaxtyping import Float
from torch import Tensor
from torch.nn import functional as F

from gwm_model.config import RefineConfig
from gwm_model.flow.flow_refinement import LEAST_PROBABILITY, flow_likelihood
from gwm_model.postprocessing.upsampling import guided_upsample


def self_training_loss(
    logits: Float[Tensor, "B K h w"], flow: Float[Tensor, "B G 2 H W"], images: Float[Tensor, "B 3 I J"]
) -> Float[Tensor, ""]:
    """Returns the mean cross entropy of the masks with their sharpened copies, which have no gradient.

    The flow leads to G other frames, in pixels of any size of the frame; images are RGB in [0, 1].
    """
    with torch.autocast(logits.device.type, enabled=False):
        target = sharpened(logits.detach().float().softmax(1), flow.float(), images.float())
        enlarged_logits = F.interpolate(
            logits.float(), images.shape[-2:], mode="bilinear", align_corners=False
        )
        return -(target * enlarged_logits.log_softmax(1)).sum(1).mean()


@torch.no_grad()
def sharpened(
    masks: Float[Tensor, "B K h w"], flow: Float[Tensor, "B G 2 H W"], images: Float[Tensor, "B 3 I J"]
) -> Float[Tensor, "B K I J"]:
    """Sharpens masks by one EM step on the flow, and upsamples them to the images' size with the guided filter."""
    masks = F.interpolate(masks, flow.shape[-2:], mode="bilinear", align_corners=False)
    prior = masks.clamp_min(LEAST_PROBABILITY)
    evidence = torch.stack([flow_likelihood(prior, gap_flow) for gap_flow in flow.unbind(1)]).mean(0)
    posterior = (prior.log() + evidence).softmax(1)
    return guided_upsample(posterior, images, RefineConfig()).clamp(0.0, 1.0)
