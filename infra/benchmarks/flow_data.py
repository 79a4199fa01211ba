"""A flow dataset made by hand, so that a benchmark needs no pipeline to have one."""

from collections.abc import Iterable
from pathlib import Path

import numpy as np
import numpy.typing as npt

from gwm.config import EstimateFlowConfig, PrepareConfig
from gwm.engine.resolve import resolve
from gwm.flow.write_flow_shard import flow_shard
from gwm.formats.flow_record import encode_flow, flow_parquet_options
from gwm.formats.manifest import input_key, write_part
from gwm.media.frames import FrameList
from gwm.resume.units import Clip, ClipFlow

Flow = npt.NDArray[np.float32]
Frames = tuple[npt.NDArray[np.uint8], dict[int, Flow]]
"""Frames [T, H, W, 3] and their flow [T, 2, H, W] in px by gap."""


def write_flow_dataset(folder: Path, clips: Iterable[Frames]) -> None:
    """One shard for each clip; every frame has all of its flow."""
    config = PrepareConfig(
        videos="unused", output=str(folder), estimate_flow=EstimateFlowConfig(gaps=(1, -1))
    )
    dataset = resolve("prepare", config, None).begin().output
    entries = []
    for number, (frames, flows) in enumerate(clips):
        count, height_px, width_px, _ = frames.shape
        clip = Clip(
            unit=f"clip-{number}",
            source=f"clip-{number}",
            keys=input_key(f"clip-{number}", None),
            video_units=1,
            start=0,
            stop=count,
            owned=0,
            frame_index=range(count),
            pts_s=[float(index) for index in range(count)],
            files=FrameList(kind="files", urls=()),
            height_px=height_px,
            width_px=width_px,
            source_height_px=height_px,
            source_width_px=width_px,
            frames=frames.transpose(0, 3, 1, 2),
            shot=np.zeros(count, np.int32),
            flow=ClipFlow(
                height_px=height_px,
                width_px=width_px,
                vectors={gap: encode_flow(flow) for gap, flow in flows.items()},
                exists={gap: np.ones(count, np.bool_) for gap in flows},
                weights_sha256="",
                precision="float32",
            ),
        )
        shard = flow_shard(clip, config.estimate_flow)
        entries.append(dataset.write_shard(clip.unit, shard, **flow_parquet_options(tuple(flows))))
    write_part(dataset.url, entries)
