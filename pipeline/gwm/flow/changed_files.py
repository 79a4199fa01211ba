"""Finds the clips of an output whose flow files have changed since they were read.

The manifest's folder has a stamp of the listing of each input's flow files. Only if that differs, or is missing, are
the files compared with the shards. So files that were merely copied or touched cost no clip.
"""

import logging
import sys
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from gwm.common.console import counted, printable, say
from gwm.common.errors import UnitError
from gwm.config import PrepareConfig
from gwm.engine.planning import frames_as_begun
from gwm.flow.flow_files import files_by_stem, frame_stems, read_dense_flow
from gwm.formats.dataset import Dataset
from gwm.formats.flow_folders import files_stamp, flow_folders, record_stamp, recorded_stamp
from gwm.formats.flow_record import encode_flow, flow_column, has_flow_column, resize_flow, stored_integers
from gwm.formats.manifest import ShardEntry
from gwm.inputs.kinds import Source
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.sources import frame_urls, unpacked
from gwm.io.listing import in_order
from gwm.resume.to_do import JobInputs


class _Begun(NamedTuple):
    """An input, and the units that earlier runs made of it."""

    source: Source
    units: Sequence[ShardEntry]


def remove_changed_clips(output: Dataset, config: PrepareConfig, videos: JobInputs) -> None:
    """Deletes the clips whose flow files have changed, and their videos' failures, so that the job reads them again."""
    changed, has_removed = [], False
    for source, stamp, units in _outdated(output, config, videos):
        if units:
            videos.on_work()
            output.remove(dict.fromkeys(entry.unit for entry in units))
            has_removed = True
        if any(entry.is_done for entry in units):
            changed.append(source.name)
        record_stamp(output, source, stamp)
    if has_removed:
        videos.forget_manifest(output)
    if changed:
        say(
            f"gwm: the flow files of {counted(len(changed), 'input')}, such as {printable(changed[0])}, have changed "
            "since the last run, and are read again.",
            logging.INFO,
        )


def mark_changed_inputs(output: Dataset, config: PrepareConfig, videos: JobInputs) -> None:
    """Makes the inputs whose flow files have changed count as unfinished, for a dry run. It writes nothing."""
    for source, _, units in _outdated(output, config, videos):
        if units:
            videos.manifest().mark_changed(source.name)


def _outdated(
    output: Dataset, config: PrepareConfig, videos: JobInputs
) -> Iterator[tuple[Source, bytes, list[ShardEntry]]]:
    """Yields each begun input whose flow files have another stamp, with that stamp and the units that are outdated."""
    if config.estimate_flow.files is None or not len(manifest := videos.manifest()):
        return

    def stamps(begun: _Begun) -> tuple[_Begun, bytes, bytes | None]:
        return begun, files_stamp(config.estimate_flow, begun.source), recorded_stamp(output, begun.source)

    inputs = (_Begun(source, manifest.current(source)) for source in videos)
    for begun, stamp, recorded in in_order(stamps, (each for each in inputs if each.units)):
        if stamp != recorded:
            yield begun.source, stamp, list(_outdated_units(output, config, begun))


def _outdated_units(output: Dataset, config: PrepareConfig, begun: _Begun) -> Iterator[ShardEntry]:
    """Yields an input's failed units, which its new files may mend, and the shards that differ from these files."""
    yield from (entry for entry in begun.units if not entry.is_done)
    frames = frames_as_begun(begun.units, config.frames)
    for video in unpacked([begun.source], config.decode, sys.maxsize, frames=frames):
        shards = [entry for entry in begun.units if entry.num_rows and entry.source == video.name]
        if not shards:
            continue
        images = frame_urls(video) if video.kind == "frames" else []
        for gap, folder in flow_folders(config.estimate_flow, video.name).items():
            files = files_by_stem(folder)
            changed = [each for each in shards if _differs(output, config, each, gap, images, files)]
            shards = [each for each in shards if each not in changed]
            yield from changed


def _differs(
    output: Dataset,
    config: PrepareConfig,
    shard: ShardEntry,
    gap: int,
    images: Sequence[str],
    files: dict[str, str],
) -> bool:
    """Whether a shard's flow for a gap differs from `files`. Flow whose file was deleted stays as it is."""
    rows = output.read_shard(shard.unit, ["frame_index", flow_column(gap), has_flow_column(gap)])
    numbers = rows["frame_index"].to_pylist()
    if images and max(numbers) >= len(images):  # the video has changed, which the job notices
        return False
    stems = frame_stems([images[number] for number in numbers] if images else (), numbers)
    has_flows = rows[has_flow_column(gap)].to_pylist()
    for stem, stored, has_flow in zip(stems, stored_integers(rows, gap), has_flows, strict=True):
        if has_flow and stem in files:
            try:
                flow = sandboxed(config.decode, read_dense_flow, files[stem])
            except UnitError:
                return True  # the job says what is wrong with the file
            difference = encode_flow(resize_flow(flow, *stored.shape[1:])).astype(np.int32) - stored
            if np.abs(difference).max() > 1:  # another CPU may round differently
                return True
    return False
