"""Tracks in MOTChallenge's text format, as results for its scorers or as archives for CVAT."""

import zipfile
from collections import Counter
from collections.abc import Iterator

from gwm.config import ExportConfig
from gwm.extras.export.shards import export_classes, folder_of, mask_dataset
from gwm.extras.export.times import Recordings
from gwm.extras.export.track_rows import BOX, track_rows
from gwm.extras.export.written import ExportFolder
from gwm.extras.recordings.videos import VideoMasks
from gwm.formats.names import video_folder

FRAMES_FOLDER = "img1"
"""MOTChallenge has a sequence's frames in SEQUENCE/img1."""


def write_mot(config: ExportConfig) -> Counter[str]:
    """SEQUENCE.txt for each video."""
    folder, counts = ExportFolder(config.output), Counter(rows=0)
    for name, lines in mot_sequences(config, counts):
        with folder.open(f"{name}.txt") as file:
            file.writelines(lines)
    return folder.finish(counts)


def write_cvat_mot(config: ExportConfig) -> Counter[str]:
    """SEQUENCE.zip for each video, which CVAT takes as `MOT 1.1`."""
    folder, counts = ExportFolder(config.output), Counter(rows=0)
    labels = [" ".join(category.name.splitlines()) for category in export_classes(config)]
    label_lines = [f"{label}\n".encode() for label in labels]
    for name, lines in mot_sequences(config, counts):
        with folder.open(f"{name}.zip") as file, zipfile.ZipFile(file, "w") as archive:
            for path, content in (("gt/gt.txt", lines), ("gt/labels.txt", label_lines)):
                member = zipfile.ZipInfo(path)  # without today's date
                member.compress_type = zipfile.ZIP_DEFLATED
                with archive.open(member, "w") as text:
                    text.writelines(content)
    return folder.finish(counts)


def mot_sequences(config: ExportConfig, counts: Counter[str]) -> Iterator[tuple[str, Iterator[bytes]]]:
    """The name and the lines of each video."""
    output, sources = mask_dataset(config), dict[str, str]()
    root = output.root_for(output.record.inputs) or output.record.inputs
    for video in Recordings(config, counts):
        name = video_folder(video.name).removesuffix(f"/{FRAMES_FOLDER}")
        if video.name == FRAMES_FOLDER:  # the input was the sequence itself, or its frames
            name = root.removesuffix(f"/{FRAMES_FOLDER}").rpartition("/")[2] or name
        yield folder_of(video.name, name, sources), _lines(video, config, counts)


def _lines(video: VideoMasks, config: ExportConfig, counts: Counter[str]) -> Iterator[bytes]:
    """Frames count from 1, and so do pixels, except for CVAT. It also needs a class and a visibility."""
    is_for_cvat = config.format == "cvat_mot"
    origin = int(not is_for_cvat)
    label_numbers = {category.name: line for line, category in enumerate(export_classes(config), 1)}
    for row in track_rows(video, config, counts, hidden=True):
        left, top, right, bottom = (row[side] + origin for side in BOX)
        box = f"{left},{top},{right - left + 1},{bottom - top + 1}"
        label = label_numbers.get(row["class"], 1)
        rest = f"1,{label},{int(not row['hidden'])}" if is_for_cvat else f"{row['confidence']:.4g},-1,-1,-1"
        yield f"{row['frame_index'] + 1},{row['object_id']},{box},{rest}\n".encode()
