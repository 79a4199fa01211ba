"""What only tests of training need: a network on a backbone, and frames that cannot be learned from."""

import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from gwm.config import TrainConfig
from gwm.formats.flow_reader import open_flow_dataset
from gwm_model.config import BackboneConfig, SegmenterConfig


@pytest.fixture
def maskformer() -> SegmenterConfig:
    """A small MaskFormer on a frozen transformer with random weights."""
    return SegmenterConfig(
        height_px=48,
        width_px=80,
        hidden_channels=16,
        decoder_layers=1,
        backbone=BackboneConfig(name="vit_tiny_patch16_224", weights="none", blocks=(1,)),
    )


@pytest.fixture
def poisoned(tmp_path: Path) -> Callable[[TrainConfig], TrainConfig]:
    """The same training on a copy of its dataset, where the flow of frame 0 is not a number."""

    def poison(config: TrainConfig) -> TrainConfig:
        copied = replace(config, flow=str(tmp_path / "poisoned"))
        shutil.copytree(config.flow, copied.flow)
        flow = open_flow_dataset(copied.flow)
        shard = flow.dataset.shard_url(flow.shards[0].unit)
        table = pq.read_table(shard)
        for number, name in enumerate(table.column_names):
            if name in ("flow_p1", "flow_m1"):
                first, *others = table[name].to_pylist()
                values = [[float("nan")] * len(first), *others]
                table = table.set_column(number, name, pa.array(values, pa.list_(pa.float32())))
        pq.write_table(table, shard, row_group_size=1)
        return copied

    return poison
