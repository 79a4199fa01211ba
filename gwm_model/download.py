"""`python -m gwm_model.download` fills the caches with pretrained weights, for use without a network."""

import argparse
import sys
from collections.abc import Callable, Sequence
from functools import partial

from gwm_model.config import BackboneConfig
from gwm_model.errors import first_line
from gwm_model.flow.raft_weights import downloaded_checkpoint
from gwm_model.networks.hub import HUB_FILE, hub_file, published_dinov2, published_mobilenet
from gwm_model.postprocessing.sam import published_sam

PAPER_BACKBONES = ("vit_base_patch8_224.dino", "vit_small_patch8_224.dino")
"""The networks of the published configs in conf/paper. Those for CPUs need only DINOv2."""


def main(arguments: Sequence[str] = ()) -> None:
    """Downloads the weights that are not cached. One that fails does not keep the others from being fetched."""
    parser = argparse.ArgumentParser(prog="python -m gwm_model.download", description=__doc__)
    parser.add_argument(
        "--paper", action="store_true", help="also the DINO networks of the published configs"
    )
    of_timm = PAPER_BACKBONES if parser.parse_args(arguments).paper else ()
    downloads: dict[str, Callable[[], object]] = {
        "DINOv2": partial(published_dinov2, BackboneConfig().name),
        "SAM 2": published_sam,
        "MobileNetV3": published_mobilenet,
        **{name: partial(hub_file, f"timm/{name}", HUB_FILE, "main") for name in of_timm},
        "raft_large": partial(downloaded_checkpoint, "raft_large", "DEFAULT"),
        "raft_small": partial(downloaded_checkpoint, "raft_small", "DEFAULT"),
    }
    failures = []
    for name, download in downloads.items():
        try:
            download()
        except OSError as error:
            failures.append(f"gwm: the weights of {name} cannot be downloaded: {first_line(error)}.")
    if failures:
        sys.exit("\n".join(failures))


if __name__ == "__main__":
    main(sys.argv[1:])
