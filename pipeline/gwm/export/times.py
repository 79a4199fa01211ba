"""Tables of when and where something was: events, tracks, and tracks in MOTChallenge's text format."""

import csv
import io
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Any

import cv2
import pyarrow as pa
import pyarrow.parquet as pq

from gwm.common import storage
from gwm.common.console import Progress, say_once
from gwm.common.errors import GwmError
from gwm.config import ExportConfig
from gwm.datasets.masks import box_of, decode_mask, readable_mask
from gwm.datasets.names import video_folder
from gwm.export.objects import object_columns
from gwm.export.shards import folder_of, is_sharp_enough, mask_dataset, without_tracks
from gwm.media.sandbox import sandboxed
from gwm.recordings.events import events_of, timecode
from gwm.recordings.videos import VideoMasks, shards_by_video

Row = Mapping[str, Any]

TEXT, WHOLE, REAL = pa.string(), pa.int64(), pa.float64()
EVENTS = pa.schema(
    {"video": TEXT, "event": WHOLE, "start": TEXT, "end": TEXT}
    | dict.fromkeys(("start_s", "end_s", "duration_s"), REAL)
    | dict.fromkeys(("first_frame", "last_frame", "clearest_frame"), WHOLE)
    | {"clearest_s": REAL, "clock_start": TEXT, "clock_end": TEXT}
)
BOX = ("left", "top", "right", "bottom")
TRACKS = pa.schema(
    {"video": TEXT, "frame_index": WHOLE, "time_s": REAL, "object_id": WHOLE}
    | dict.fromkeys(BOX, WHOLE)
    | {"x": REAL, "y": REAL, "area_px": WHOLE}
)
FORMULA_MARKS = ("=", "+", "-", "@", "\t", "\r", "\n")
"""A spreadsheet computes a cell that begins with one of these."""
ROWS_OF_A_GROUP = 2**16


def write_events(config: ExportConfig) -> Counter[str]:
    """One table with a row for each event of each video."""
    counts = Counter(events=0)

    def rows(video: VideoMasks) -> Iterator[Row]:
        events, _ = events_of(video, config.events, partial(is_sharp_enough, config=config))
        for number, event in enumerate(events, 1):
            counts["events"] += 1
            seconds = {name: getattr(event, name) for name in ("start_s", "end_s", "clearest_s")}
            yield {
                "video": video.name,
                "event": number,
                "start": timecode(event.start_s),
                "end": timecode(event.end_s),
                "duration_s": round(event.end_s - event.start_s, 3),
                **{name: round(value, 3) for name, value in seconds.items()},
                **{name: getattr(event, name) for name in ("first_frame", "last_frame", "clearest_frame")},
                "clock_start": video.clock.time_of_day(event.start_s),
                "clock_end": video.clock.time_of_day(event.end_s),
            }

    _write_table(config.output, EVENTS, (row for video in _videos(config, counts) for row in rows(video)))
    return counts


def write_tracks(config: ExportConfig) -> Counter[str]:
    """One table with a row for each object in each frame."""
    counts, columns = Counter(rows=0), object_columns(mask_dataset(config))
    rows = (row for video in _videos(config, counts) for row in _objects(video, columns, config, counts))
    _write_table(config.output, TRACKS, rows)
    return counts


def write_mot(config: ExportConfig) -> Counter[str]:
    """VIDEO.txt for each video, in which frames and pixels count from 1."""
    counts, sources = Counter(rows=0), dict[str, str]()
    columns = object_columns(mask_dataset(config))
    for video in _videos(config, counts):
        name = folder_of(video.name, video_folder(video.name), sources)
        with storage.open_write(storage.join(config.output, f"{name}.txt")) as file:
            for row in _objects(video, columns, config, counts):
                left, top, right, bottom = (row[side] + 1 for side in BOX)
                box = f"{left},{top},{right - left + 1},{bottom - top + 1}"
                file.write(f"{row['frame_index'] + 1},{row['object_id']},{box},1,-1,-1,-1\n".encode())
    return counts


def _videos(config: ExportConfig, counts: Counter[str]) -> Iterator[VideoMasks]:
    output = mask_dataset(config)
    if not (videos := shards_by_video(output.entries())):
        raise GwmError(f"format={config.format} is made of videos, and {config.masks} has no masks of any.")
    with Progress("export", unit="videos", total=len(videos)) as progress:
        for entries in videos.values():
            yield VideoMasks(output, entries, config.decode, config.images)
            counts.update(videos=1, errors=sum(entry.num_errors for entry in entries))
            progress.advance(**counts)


def _objects(
    video: VideoMasks, columns: Sequence[str], config: ExportConfig, counts: Counter[str]
) -> Iterator[Row]:
    if not columns:
        say_once(
            "gwm: all that a mask shows is object 1; gwm segment with write_objects=true tells objects apart."
        )
    for rows in video.rows(["height_px", "width_px", "quality", *(columns or ["mask_rle"])]):
        if columns and any(row["object_ids"] is None for row in rows):
            raise without_tracks(video.name, config)
        kept = [row for row in rows if is_sharp_enough(row["quality"], config)]
        with readable_mask(video.name):
            found = sandboxed(config.decode, _measured, kept)
        counts.update(rows=len(found), low_quality=len(rows) - len(kept))
        yield from ({"video": video.name, **row} for row in found)


def _measured(rows: Sequence[Row]) -> list[Row]:
    """Box, centre of mass and area of each object in these frames."""
    found: list[Row] = []
    for row in rows:
        size = row["height_px"], row["width_px"]
        objects = (
            zip(row["object_ids"], row["objects_rle"], strict=True)
            if "object_ids" in row
            else [(1, row["mask_rle"])]
        )
        for number, rle in objects:
            if box := box_of(rle, *size):
                left, top, right, bottom = box
                moments = cv2.moments(decode_mask(rle, *size)[top : bottom + 1, left : right + 1].view("u1"))
                x, y = (
                    round(edge + moments[name] / moments["m00"], 2)
                    for edge, name in ((left, "m10"), (top, "m01"))
                )
                when = {
                    "frame_index": row["frame_index"],
                    "time_s": round(row["time_s"], 3),
                    "object_id": number,
                }
                found.append(
                    when | dict(zip(BOX, box, strict=True)) | {"x": x, "y": y, "area_px": int(moments["m00"])}
                )
    return found


def _write_table(url: str, schema: pa.Schema, rows: Iterable[Row]) -> None:
    """Parquet if the name ends so, and else CSV, in which a video's name is never a formula."""
    with storage.open_write(url) as file:
        if url.lower().endswith(".parquet"):
            with pq.ParquetWriter(file, schema, compression="zstd") as writer:
                remaining = iter(rows)
                while some := [*islice(remaining, ROWS_OF_A_GROUP)]:
                    writer.write_table(pa.Table.from_pylist(some, schema))
            return
        text = io.TextIOWrapper(file, "utf-8", newline="")
        table = csv.DictWriter(text, schema.names)
        table.writeheader()
        for row in rows:
            is_formula = row["video"].lstrip(" ").startswith(FORMULA_MARKS)
            table.writerow({**row, "video": "'" * is_formula + row["video"]})
        text.detach()
