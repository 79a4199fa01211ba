"""Tells whether the second argument of `gwm evaluate` is an output of gwm, and not ground truth."""

from contextlib import suppress

from gwm.common.errors import GwmError
from gwm.config import EvaluateConfig
from gwm.extras.evaluate.layouts import AUTO
from gwm.formats.dataset import kind_of
from gwm.io import config_paths, storage


def unlabelled_kind(config: EvaluateConfig) -> str | None:
    """Returns "flow" or "masks" if `data` is such an output, or a list of flow datasets; otherwise None."""
    first = config_paths.listed_places(config.data)[0]
    with suppress(GwmError):  # ground truth may have a dataset.json of its own
        kind = kind_of(first) if config.dataset == AUTO and storage.is_folder(first) else None
        return kind if kind in ("flow", "masks") else None
    return None
