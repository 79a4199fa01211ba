"""`python -m gwm_model.download` fills the caches with the default pretrained weights, for use without a network."""

import sys

from gwm_model.config import BackboneConfig
from gwm_model.detector.compact.mobilenet import published_mobilenet
from gwm_model.detector.compact.recipes import RESNET
from gwm_model.errors import first_line
from gwm_model.flow.raft_weights import downloaded_checkpoint
from gwm_model.networks.hub import HUB_FILE, hub_file, published_dinov2
from gwm_model.postprocessing.sam import published_sam


def main() -> None:
    """Downloads DINOv2, SAM 2, ResNet-18, MobileNetV3 and both sizes of RAFT unless they are cached."""
    try:
        published_dinov2(BackboneConfig().name)
        published_sam()
        hub_file(f"timm/{RESNET.backbone}", HUB_FILE, "main")
        published_mobilenet()
        downloaded_checkpoint("raft_large", "DEFAULT")
        downloaded_checkpoint("raft_small", "DEFAULT")
    except OSError as error:
        sys.exit(f"gwm: the weights cannot be downloaded: {first_line(error)}.")


if __name__ == "__main__":
    main()
