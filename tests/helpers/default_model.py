"""Short trainings of the default model, at a small input size. Whatever makes them cheap for all tests is here."""

from pathlib import Path

from gwm.common.load_config import load_config
from gwm.config import TrainConfig

OPTIONS = (
    *("segmenter.height_px=56", "segmenter.width_px=84", "precision=float32", "instance_labels=components"),
    *("num_steps=4", "batch_size=4", "optimizer.warmup_steps=2", "placement.train_worker.num_cpus=0.5"),
)
"""Words for `gwm train`; a later word replaces an earlier one."""


def training(flow: str | Path, output: Path, *words: str) -> TrainConfig:
    """The config of such a training, with its cache beside its output."""
    places = f"flow={flow}", f"output={output}", f"cache.directory={output.parent}"
    return load_config(TrainConfig, None, [*places, *OPTIONS, *words])
