"""Seeded videos in which a thing of 20 to 70 pixels flies before a sky or a meadow, as H.264 leaves them."""

import io
from itertools import product
from typing import NamedTuple

import av
import cv2
import numpy as np

from gwm_model.postprocessing.components import iou

NUM_FRAMES = 17
SIZE_PX = (240, 426)
DIM = 0.12
"""The light of dim footage, which leaves a mean level of 15 to 25."""


class Scene(NamedTuple):
    shape: str
    tone: str
    light: str
    way: str
    background: str

    def __str__(self) -> str:
        return "-".join(self)


KINDS = ("compact", "thin"), ("pale", "dark"), ("bright", "dim"), ("passing", "returning"), ("sky", "meadow")
SCENES = [Scene(*kind) for kind in product(*KINDS)]


def film(scene: Scene, seed: int) -> tuple[np.ndarray, np.ndarray]:
    """Returns the RGB frames, and the thing's mask in each."""
    random = np.random.default_rng([seed, SCENES.index(scene)])
    width_px = int(random.integers(20, 71))
    outline = cv2.resize(_outline(scene.shape), (width_px, width_px // 2), interpolation=cv2.INTER_AREA)
    shade = random.uniform(150, 175) if scene.tone == "pale" else random.uniform(25, 60)
    colour = shade + random.uniform(-8, 8, 3)
    panorama, pan_px = _panorama(scene.background, random), int(random.integers(0, 3))
    frames, masks = [], []
    for time, (left, top) in enumerate(_way(scene.way, random)):
        cover = cv2.warpAffine(outline, np.float32([[1, 0, left], [0, 1, top]]), SIZE_PX[::-1])[..., None]
        frame = panorama[:, time * pan_px :][:, : SIZE_PX[1]] * (1 - cover) + colour * cover
        frames.append(frame * (DIM if scene.light == "dim" else 1) + random.normal(0, 1.5, (*SIZE_PX, 1)))
        masks.append(cover[..., 0] > 0.5)
    return _through_h264(np.clip(frames, 0, 255).astype(np.uint8)), np.array(masks)


def num_found(masks: np.ndarray, truths: np.ndarray) -> int:
    """Counts the frames in which a mask shows the thing."""
    return sum(iou(mask, truth) > 0.3 for mask, truth in zip(masks, truths, strict=True) if truth.any())


def _outline(shape: str) -> np.ndarray:
    """Returns a fish, or a drone with its rotors and legs."""
    mask = np.zeros((120, 240), np.float32)
    if shape == "compact":
        cv2.ellipse(mask, (105, 60), (100, 55), 0, 0, 360, 1, -1)
        return cv2.fillPoly(mask, [np.array([(180, 60), (239, 10), (239, 110)])], 1)
    cv2.ellipse(mask, (120, 60), (45, 25), 0, 0, 360, 1, -1)
    cv2.line(mask, (35, 35), (205, 35), 1, 12)
    for rotor, leg in ((35, 95), (205, 145)):
        cv2.line(mask, (rotor, 15), (rotor, 45), 1, 14)
        cv2.ellipse(mask, (rotor, 14), (34, 7), 0, 0, 360, 1, -1)
        cv2.line(mask, (leg, 70), (2 * leg - 120, 115), 1, 9)
    return mask


def _panorama(background: str, random: np.random.Generator) -> np.ndarray:
    size_px = SIZE_PX[1] + 2 * NUM_FRAMES, SIZE_PX[0]
    if background == "sky":
        return np.linspace((130, 170, 215), (190, 210, 235), size_px[1])[:, None].repeat(size_px[0], 1)
    layers = [cv2.resize(random.normal(0, 7, (rows, 2 * rows)), size_px) for rows in (6, 20, 60, 120)]
    return np.sum(layers, 0)[..., None] + (95, 125, 65)


def _way(way: str, random: np.random.Generator) -> list[tuple[float, float]]:
    """Returns the thing's corner in each frame. One that passes is in neither the first nor the last."""
    times = np.arange(NUM_FRAMES)
    tops = random.uniform(50, 150) + random.uniform(-2, 2) * times
    if way == "returning":
        lefts = random.uniform(100, 200) + random.uniform(20, 120) * np.sin(np.pi * times / times[-1])
    else:
        lefts = 180 + random.uniform(33, 60) * (times - random.uniform(7.5, 8.5))
    return list(zip(lefts.tolist(), tops.tolist(), strict=True))


def _through_h264(frames: np.ndarray) -> np.ndarray:
    with av.open(file := io.BytesIO(), "w", format="mp4") as container:
        stream = container.add_stream("libx264", 25, options={"crf": "18", "threads": "1"})
        stream.height, stream.width = SIZE_PX
        for frame in frames:
            container.mux(stream.encode(av.VideoFrame.from_ndarray(frame, format="rgb24")))
        container.mux(stream.encode())
    with av.open(io.BytesIO(file.getvalue())) as container:
        return np.array([frame.to_ndarray(format="rgb24") for frame in container.decode(video=0)])
