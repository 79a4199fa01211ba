"""Runs a command of gwm with the union of all regions but the background in place of the default head's merging.

Usage: python infra/benchmarks/without_merging.py evaluate MODEL DATA output=SCORES
"""

import sys
from unittest import mock

from torch import Tensor

from gwm.cli.main import main as run_gwm
from gwm_model.inference import region_merger


def all_but_background(masks: Tensor, _features: Tensor) -> Tensor:
    return masks[:, 1:].sum(1)


def main() -> int:
    mock.patch.dict(sys.modules, ray=None).start()  # Ray's workers would still merge
    with mock.patch.object(region_merger, "merge_by_motion", all_but_background):
        return run_gwm(sys.argv[1:])


if __name__ == "__main__":
    sys.exit(main())
