"""Tells whether a folder holds a finished model, without importing torch."""

from gwm.io import storage
from gwm_model.config import CONFIG_FILE


def has_model(folder: str) -> bool:
    """Whether a folder holds a finished model, whose segmenter.json is written last."""
    return storage.exists(storage.join(folder, CONFIG_FILE))
