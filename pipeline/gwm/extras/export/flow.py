"""Writes optical flow as a file for each frame, in the folders of the paper's code, which `estimate_flow.files` reads.

JPEGImages/VIDEO/00003.jpg               the frame at the stored size
Flows_gap1/VIDEO/00003.flo (or .png)     its flow to the next frame, in pixels of that size
Flows_gap-1/VIDEO/00003.flo              its flow to the previous one
"""

from collections import Counter
from collections.abc import Callable, Iterator

import pyarrow as pa
import pyarrow.parquet as pq

from gwm.common.errors import as_gwm_error
from gwm.config import ExportConfig
from gwm.extras.export.shards import FileNames, count_left_out, each_shard, folder_of, safe_stem, why_left_out
from gwm.extras.export.written import ExportFolder
from gwm.flow.flow_files import FlowPx, encode_flo, encode_kitti
from gwm.formats.flow_reader import open_flow_dataset
from gwm.formats.flow_record import decode_flow, has_flow_column, stored_integers
from gwm.formats.manifest import unit_of
from gwm.formats.masks import MaskRow
from gwm.formats.names import video_folder
from gwm.io import storage

Encode = Callable[[FlowPx], bytes]
"""Turns the flow of one frame into the content of a file."""


def write_flo(config: ExportConfig) -> Counter[str]:
    """Writes flow as Middlebury's .flo files, whose float32 values are exactly those of the shards."""
    return _write_flow_files(config, encode_flo, ".flo")


def write_kitti(config: ExportConfig) -> Counter[str]:
    """Writes flow as KITTI's PNG files, which round values as the shards do."""
    return _write_flow_files(config, encode_kitti, ".png")


def _write_flow_files(config: ExportConfig, encode: Encode, suffix: str) -> Counter[str]:
    """Writes each frame, and its flow for each gap that it has; returns the counts for the summary.

    The shards of videos that have changed since their flow was computed are counted, and not written.
    """
    flow = open_flow_dataset(str(config.flow))
    names_of = FileNames(config, flow.dataset)
    video_by_folder: dict[str, str] = {}
    entry_by_unit = {entry.unit: entry for entry in flow.shards}
    folder = ExportFolder(config.output)

    def write_shard(shard: str) -> Counter[str]:
        entry = entry_by_unit.get(unit_of(shard))
        if entry and (reason := why_left_out(config, entry.unit, entry.source)):
            return count_left_out([reason] * entry.num_rows)
        counts: Counter[str] = Counter()
        for stem, row in _read_frames(shard, names_of):
            video = row["video"][0].as_py()
            name = f"{folder_of(video, video_folder(video), video_by_folder)}/{stem}"
            folder.write(f"JPEGImages/{name}.jpg", row["image"][0].as_py())
            counts["frames"] += 1
            for gap in flow.gaps:
                if row[has_flow_column(gap)][0].as_py():
                    flow_px = decode_flow(stored_integers(row, gap)[0])
                    folder.write(f"Flows_gap{gap}/{name}{suffix}", encode(flow_px))
                    counts["flows"] += 1
        return counts

    return folder.finish(each_shard(flow.dataset, write_shard))


def _read_frames(shard: str, names_of: FileNames) -> Iterator[tuple[str, pa.Table]]:
    """Yields for each frame of a flow shard its file name without a suffix, and a table with only its row."""
    with (
        as_gwm_error(pa.ArrowException, f"{shard} is not a flow shard that can be read"),
        storage.open_read(shard) as source,
    ):
        file = pq.ParquetFile(source)
        frames = file.read(["video", "frame_index"]).to_pylist()
        # `names_of` takes mask rows, of which it needs only these two fields.
        names = names_of([MaskRow(source=row["video"], frame_index=row["frame_index"]) for row in frames])
        for position, name in enumerate(names):
            yield safe_stem(name), file.read_row_group(position)  # each row is a row group
