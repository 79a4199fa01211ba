"""Renders the inputs of `gwm demo`: videos, images of scenes that training does not see, and true masks."""

from gwm.extras.demo import scenes
from gwm.formats import ownership
from gwm.formats.masks import MaskRow
from gwm.formats.names import sequence_name
from gwm.io import storage
from gwm.media.pictures import encode_jpeg, encode_mask_png

INPUTS, TRUTH = "inputs", "truth"
VIDEOS, NEW_IMAGES = "videos", "new-images"
"""The two subfolders of the folder `INPUTS`."""
NEW_NAMES = "abcdef"
"""The names of the new images. They are letters because numbered images would count as the frames of a video."""


def render_inputs(output: str) -> None:
    """Renders the videos and images that the demo's output lacks, with their true masks."""
    scenes.write_scenes(storage.join(output, INPUTS, VIDEOS), storage.join(output, TRUTH))
    for seed, name in enumerate(NEW_NAMES, start=scenes.NUM_SCENES):
        image = storage.join(output, INPUTS, NEW_IMAGES, f"{name}.jpg")
        if storage.exists(image):
            continue
        scene = scenes.render_scene(seed, num_frames=1, num_objects=scenes.NUM_FISH, fish=True)
        truth = storage.join(output, TRUTH, NEW_IMAGES, f"{name}.png")
        ownership.write_bytes(truth, encode_mask_png(scene.masks[0]), ownership.never)
        ownership.write_bytes(image, encode_jpeg(scene.frames[0], quality=95), ownership.never)


def video_name(row: MaskRow) -> str:
    """Returns the name of a mask row's rendered video in the flow dataset, whose input folder is one level deeper."""
    return row.source.removeprefix(f"{VIDEOS}/")


def truth_of(row: MaskRow, output: str) -> str | None:
    """Returns the path of a row's true mask, or None for an input that the user has added to the rendered ones."""
    if row.frame_index is None:
        path = storage.join(output, TRUTH, f"{row.source.rpartition('.')[0]}.png")
    else:
        video = sequence_name(video_name(row))
        path = storage.join(output, TRUTH, "Annotations", "480p", video, f"{row.frame_index:05d}.png")
    return path if storage.exists(path) else None
