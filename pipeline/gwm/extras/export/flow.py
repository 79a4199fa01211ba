"""Writes flow with one file for each frame, in the folders of the published code, which `estimate_flow.files` reads.

JPEGImages/VIDEO/00003.jpg               the frame at the stored size
Flows_gap1/VIDEO/00003.flo (or .png)     its flow to the next frame, in px of that size
Flows_gap-1/VIDEO/00003.flo              its flow to the previous one
"""

from collections import Counter
from collections.abc import Callable, Iterator

import pyarrow as pa
import pyarrow.parquet as pq

from gwm.common.errors import as_gwm_error
from gwm.config import ExportConfig
from gwm.extras.export.shards import FileNames, count_left_out, each_shard, folder_of, stem_of, why_left_out
from gwm.extras.export.written import ExportFolder
from gwm.flow.flow_files import FlowPx, encode_flo, encode_kitti
from gwm.formats.flow_reader import open_flow_dataset
from gwm.formats.flow_record import decode_flow, has_flow_column, stored_integers
from gwm.formats.manifest import unit_of
from gwm.formats.masks import MaskRow
from gwm.formats.names import video_folder
from gwm.io import storage

Encode = Callable[[FlowPx], bytes]


def write_flo(config: ExportConfig) -> Counter[str]:
    """Middlebury's files, whose float32 values are exactly those of the shards."""
    return _write(config, encode_flo, ".flo")


def write_kitti(config: ExportConfig) -> Counter[str]:
    """KITTI's PNGs, which round values as the shards do."""
    return _write(config, encode_kitti, ".png")


def _write(config: ExportConfig, encode: Encode, suffix: str) -> Counter[str]:
    flow = open_flow_dataset(str(config.flow))
    names, videos = FileNames(config, flow.dataset), dict[str, str]()
    entries = {entry.unit: entry for entry in flow.shards}
    folder = ExportFolder(config.output)

    def write(shard: str) -> Counter[str]:
        entry = entries.get(unit_of(shard))
        if entry and (change := why_left_out(config, entry.unit, entry.source)):
            return count_left_out([change] * entry.num_rows)
        counts: Counter[str] = Counter()
        for stem, row in _rows(shard, names):
            video = row["video"][0].as_py()
            name = f"{folder_of(video, video_folder(video), videos)}/{stem}"
            folder.write(f"JPEGImages/{name}.jpg", row["image"][0].as_py())
            counts["frames"] += 1
            for gap in (gap for gap in flow.gaps if row[has_flow_column(gap)][0].as_py()):
                flow_px = decode_flow(stored_integers(row, gap)[0])
                folder.write(f"Flows_gap{gap}/{name}{suffix}", encode(flow_px))
                counts["flows"] += 1
        return counts

    return folder.finish(each_shard(flow.dataset, write))


def _rows(shard: str, names: FileNames) -> Iterator[tuple[str, pa.Table]]:
    """The rows of a shard, one at a time, with the names of their frames."""
    with (
        as_gwm_error(pa.ArrowException, f"{shard} is not a flow shard that can be read"),
        storage.open_read(shard) as source,
    ):
        file = pq.ParquetFile(source)
        places = file.read(["video", "frame_index"]).to_pylist()
        frames = [MaskRow(source=each["video"], frame_index=each["frame_index"]) for each in places]
        for number, stem in enumerate(map(stem_of, names(frames))):
            yield stem, file.read_row_group(number)  # a row group is one row
