"""Gives every training in this process other random numbers, to show that no test relies on a lucky seed."""

import sys
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

RENDERS_DATA = "gwm.extras.demo.scenes"


def shift_seeds(shift: int) -> None:
    """Adds `shift` to all seeds of torch, and to those of NumPy that gwm's own code uses. The test data stays."""
    default_rng = np.random.default_rng
    manual_seed = torch.manual_seed

    def shifted_rng(seed: Any = None) -> np.random.Generator:
        caller = sys._getframe(1).f_globals["__name__"]
        is_shifted = seed is not None and caller.startswith("gwm") and caller != RENDERS_DATA
        return default_rng(np.add(seed, shift) if is_shifted else seed)

    np.random.default_rng = shifted_rng
    torch.manual_seed = lambda seed: manual_seed(seed + shift)
    torch.default_generator = SimpleNamespace(manual_seed=torch.manual_seed)
