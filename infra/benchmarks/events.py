"""Scores the events of gwm and of DVR-Scan, and times the report and videos.csv for very many videos.

    python infra/benchmarks/events.py WORK [accuracy] [many]

`accuracy` keeps the default command's output of each video in WORK/NAME, and uses existing ones. It compares with
DVR-Scan if `dvr-scan` is on the PATH. `many` copies the masks of one clip, so no network runs.
"""

import csv
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path

import cv2
import numpy as np
from common import DATA, measured, report, rounded

from gwm.commands.export import export
from gwm.config import EventsConfig, ExportConfig, SegmentConfig
from gwm.engine.job import Job
from gwm.extras.demo.scenes import render_scene, write_video
from gwm.extras.recordings.export.times import arrow_table
from gwm.formats.dataset import Dataset, unit_id
from gwm.formats.manifest import input_key, shard_metadata, write_part
from gwm.formats.masks import MaskRow, mask_table, with_times_and_boxes
from gwm.formats.rle import encode_mask
from gwm.formats.validation import Checks
from gwm.inputs.kinds import Source
from gwm.media.video import probe
from gwm.report.masks import write_segment_report

Span = tuple[float, float]
LIMITS = EventsConfig()
CLIP_FRAMES = 16
"""The length of each synthetic clip."""
EVENT_EVERY = 20
"""One in this many clips has an event."""


def truths() -> Iterator[tuple[Path, Span, list[Span]]]:
    """Lists each video with its labelled time and its true events, from a table or from true masks."""
    for table in sorted((DATA / "events").glob("*.csv")):
        rows = csv.DictReader(table.read_text().splitlines())
        yield table.with_suffix(".mp4"), (0, np.inf), [(float(r["start_s"]), float(r["end_s"])) for r in rows]
    for folder in sorted(filter(Path.is_dir, (DATA / "footage/long").iterdir())):
        video, paths, spans = folder.with_suffix(".mp4"), sorted(folder.glob("*.png")), list[Span]()
        rate = cv2.VideoCapture(str(video)).get(cv2.CAP_PROP_FPS)
        times = [int(path.stem) / rate for path in paths] + [(int(paths[-1].stem) + 1) / rate]
        for path, start_s, end_s in zip(paths, times, times[1:], strict=False):
            if (np.asarray(cv2.imread(str(path), 0)) > 249).mean() >= LIMITS.min_area:
                goes_on = spans and start_s - spans[-1][1] <= LIMITS.max_pause_s
                spans.append((spans.pop()[0] if goes_on else start_s, end_s))
        yield (
            video,
            (times[0], times[-1]),
            [each for each in spans if each[1] - each[0] >= LIMITS.min_length_s],
        )


def dvr_scan(video: Path) -> list[Span]:
    """Runs DVR-Scan with gwm's limits, and without the padding that it adds to its events."""
    limits = "-l", f"{LIMITS.min_length_s}s", "-tp", f"{LIMITS.max_pause_s}s", "-tb", "0"
    printed = subprocess.check_output(
        [str(shutil.which("dvr-scan")), "-so", "-q", *limits, "-i", video], text=True
    )
    times = [
        3600 * int(h) + 60 * int(m) + float(s) for h, m, s in re.findall(r"(\d+):(\d+):([\d.]+)", printed)
    ]
    capture = cv2.VideoCapture(str(video))
    last_s = (capture.get(cv2.CAP_PROP_FRAME_COUNT) - 2) / capture.get(cv2.CAP_PROP_FPS)
    return [(a, b - LIMITS.max_pause_s * (b < last_s)) for a, b in zip(times[::2], times[1::2], strict=True)]


def scored(found: Sequence[Span], truth: Sequence[Span], labelled: Span) -> tuple[int, int, float]:
    """Counts missed and false events, and finds the largest error in time. A true event matches at most one."""
    cut = ((max(start_s, labelled[0]), min(end_s, labelled[1])) for start_s, end_s in found)
    left, errors = [each for each in cut if each[0] < each[1]], []
    for start_s, end_s in truth:
        overlaps = [min(end_s, each[1]) - max(start_s, each[0]) for each in left]
        if max(overlaps, default=0) > 0:
            match = left.pop(int(np.argmax(overlaps)))
            errors.append(max(abs(match[0] - start_s), abs(match[1] - end_s)))
    return len(truth) - len(errors), len(left), round(max(errors, default=0.0), 2)


def accuracy(work: Path) -> None:
    for video, labelled, truth in truths():
        if not ((output := work / video.stem) / "summary.json").exists():
            measured("-m", "gwm", "segment", video, output, "write_files=false", "report.num_samples=0")
        rows = arrow_table(ExportConfig(format="events", masks=str(output), output="")).to_pylist()
        ours = scored([(row["start_s"], row["end_s"]) for row in rows], truth, labelled)
        theirs = scored(dvr_scan(video), truth, labelled) if shutil.which("dvr-scan") else (None,) * 3
        names = f"missed of {len(truth)}", "invented", "largest error, s"
        for name, value, most, other in zip(names, ours, (0, 0, 1), theirs, strict=True):
            report("events", video.stem, name, value, at_most=most, dvr_scan=other)


def month(folder: Path, count: int) -> Job[SegmentConfig]:
    """Writes an output with this many clips of one camera, of which every twentieth has an event."""
    shutil.rmtree(folder, ignore_errors=True)
    (folder / "videos").mkdir(parents=True)
    scene = render_scene(5, num_frames=CLIP_FRAMES, height_px=96, width_px=160)
    write_video(clip := folder / "clip.mp4", scene.frames)
    index, videos = probe(Source(url=str(clip), name="", kind="video")), str(folder / "videos")
    output = Dataset.open(
        str(folder / "masks"),
        kind="masks",
        values={"images": videos},
        root=videos,
    )
    blank, entries = MaskRow(source="", height_px=96, width_px=160), []
    full, empty = (
        [
            replace(
                blank, frame_index=n, mask_rle=encode_mask(m), area_fraction=m.mean(), quality=float(m.any())
            )
            for n, m in enumerate(masks)
        ]
        for masks in (scene.masks, np.zeros_like(scene.masks))
    )
    clock = index.clock(range(CLIP_FRAMES)).as_metadata()
    for number in range(count):
        name = f"gate_{datetime(2024, 5, 1) + timedelta(days=31 * number / count):%Y-%m-%d_%H-%M-%S}.mp4"
        Path(videos, name).hardlink_to(clip)
        rows = [replace(row, source=name) for row in (empty if number % EVENT_EVERY else full)]
        table = with_times_and_boxes(
            mask_table(rows, source=name, segments=False), index.pts_s.tolist(), output
        )
        metadata = table.schema.metadata | clock | shard_metadata(input_key(name, clip.stat().st_size), 1)
        entries.append(output.write_shard(unit_id(name), table.replace_schema_metadata(metadata)))
    write_part(output.url, entries)
    Checks({entry.source: 0.9 if number % 199 else 0.1 for number, entry in enumerate(entries)}).write(
        output.url, ""
    )
    config = SegmentConfig(images=videos, output=output.url, model=str(folder / "model"))
    return Job(command="segment", config=config, output=output, values={})


def many(work: Path) -> None:
    seconds = []
    for count in (1000, 10_000):
        job, case = month(folder := work / f"many-{count}", count), f"{count:,} videos"
        summary = {
            "command": "segment",
            "dataset": {"num_rows": count * CLIP_FRAMES},
            "errors": 0,
            "version": "",
        }
        summary |= {"units": {"quarantined": 0}, "seconds": {"total": 0}, "rates": {}}
        times, cpu_s = [time.perf_counter()], time.process_time()
        write_segment_report(job, summary)
        times.append(time.perf_counter())
        export(ExportConfig(format="videos", masks=job.output.url, output=str(folder / "videos.csv")))
        times.append(time.perf_counter())
        seconds.append((times[2] - times[0], time.process_time() - cpu_s))
        (first := folder / "masks/report.html").unlink()
        write_segment_report(job, summary)
        spent = rounded(
            report_s=times[1] - times[0], table_s=times[2] - times[1], again_s=time.perf_counter() - times[2]
        )
        pages = "".join(path.read_text() for path in (folder / "masks/report").iterdir())
        assert (
            len(re.findall(r'id="v\d+"', pages))
            == len((folder / "videos.csv").read_text().splitlines()) - 1
            == count
        )
        assert pages.count('.jpg"') == count // EVENT_EVERY
        report("events", case, "MB of the first page", first.stat().st_size / 1e6, at_most=2, **spent)
    wall, cpu = np.divide(seconds[1], seconds[0])
    report("events", case, "times the time of 1,000", wall, at_most=12, by_cpu_time=round(cpu, 1))


if __name__ == "__main__":
    for chosen in sys.argv[2:] or ("accuracy", "many"):
        {"accuracy": accuracy, "many": many}[chosen](Path(sys.argv[1]).absolute())
