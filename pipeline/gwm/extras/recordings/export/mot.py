"""Writes tracks in MOTChallenge's text format, as results for its scorers or as archives for CVAT.

MOTChallenge calls a video a sequence. Each line describes one object in one frame, and frames count from 1:

    for scorers   frame,track ID,left,top,width,height,confidence,-1,-1,-1
    for CVAT      frame,track ID,left,top,width,height,1,class,visibility
"""

import zipfile
from collections import Counter
from collections.abc import Iterator

from gwm.config import ExportConfig
from gwm.extras.export.shards import export_classes, folder_of, mask_dataset
from gwm.extras.export.written import ExportFolder
from gwm.extras.recordings.export.times import ExportedVideos
from gwm.extras.recordings.export.track_rows import BOX_COLUMNS, track_rows
from gwm.extras.recordings.videos import VideoMasks
from gwm.formats.names import video_folder

FRAMES_FOLDER = "img1"
"""MOTChallenge has a sequence's frames in SEQUENCE/img1."""


def write_mot(config: ExportConfig) -> Counter[str]:
    """Writes SEQUENCE.txt for each video, and returns the counts for the summary."""
    folder = ExportFolder(config.output)
    counts = Counter(rows=0)
    for name, video in mot_sequences(config, counts):
        with folder.open(f"{name}.txt") as file:
            file.writelines(mot_lines(video, config, counts))
    return folder.finish(counts)


def write_cvat_mot(config: ExportConfig) -> Counter[str]:
    """Writes SEQUENCE.zip for each video, which CVAT imports as `MOT 1.1`, and returns the counts for the summary."""
    folder = ExportFolder(config.output)
    counts = Counter(rows=0)
    one_line_names = [" ".join(category.name.splitlines()) for category in export_classes(config)]
    label_lines = [f"{name}\n".encode() for name in one_line_names]
    for name, video in mot_sequences(config, counts):
        lines = mot_lines(video, config, counts)
        with folder.open(f"{name}.zip") as file, zipfile.ZipFile(file, "w") as archive:
            for path, content in (("gt/gt.txt", lines), ("gt/labels.txt", label_lines)):
                member = zipfile.ZipInfo(path)  # has a fixed date, so that equal tracks give equal bytes
                member.compress_type = zipfile.ZIP_DEFLATED
                with archive.open(member, "w") as text:
                    text.writelines(content)
    return folder.finish(counts)


def mot_sequences(config: ExportConfig, counts: Counter[str]) -> Iterator[tuple[str, VideoMasks]]:
    """Yields each video's sequence name and its masks, and adds to `counts` what is exported or left out."""
    dataset = mask_dataset(config)
    input_root = dataset.root_for(dataset.record.inputs) or dataset.record.inputs
    video_by_name: dict[str, str] = {}
    for video in ExportedVideos(config, counts):
        name = folder_of(video.name, _sequence_name(video.name, input_root), video_by_name)
        yield name, video


def _sequence_name(video_name: str, input_root: str) -> str:
    """Returns a video's path without its suffix or a final img1.

    If the video is just img1, the input was the sequence's folder or its frames, so that folder gives the name.
    """
    if video_name == FRAMES_FOLDER:
        sequence_folder = input_root.removesuffix(f"/{FRAMES_FOLDER}")
        return sequence_folder.rpartition("/")[2] or FRAMES_FOLDER
    return video_folder(video_name).removesuffix(f"/{FRAMES_FOLDER}")


def mot_lines(video: VideoMasks, config: ExportConfig, counts: Counter[str]) -> Iterator[bytes]:
    """Yields a line for each object in each frame of a video, also where it is hidden and its box is interpolated.

    Pixels count from 1, but for CVAT from 0. CVAT's class is a line number in labels.txt.
    """
    is_for_cvat = config.format == "cvat_mot"
    first_pixel = 0 if is_for_cvat else 1
    class_numbers = {category.name: number for number, category in enumerate(export_classes(config), 1)}
    for row in track_rows(video, config, counts, with_hidden=True):
        left, top, right, bottom = (row[side] + first_pixel for side in BOX_COLUMNS)
        box = f"{left},{top},{right - left + 1},{bottom - top + 1}"  # right and bottom belong to the box
        if is_for_cvat:
            visibility = 0 if row["hidden"] else 1
            last_fields = f"1,{class_numbers.get(row['class'], 1)},{visibility}"
        else:
            last_fields = f"{row['confidence']:.4g},-1,-1,-1"
        yield f"{row['frame_index'] + 1},{row['object_id']},{box},{last_fields}\n".encode()
