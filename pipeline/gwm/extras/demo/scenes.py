"""Renders videos with known ground truth, in which textured objects move over a moving textured background.

Every layer is a texture and an outline under a similarity transform for each frame, from which the masks are computed.
Pixel centres lie at whole numbers, x to the right, y down.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from fractions import Fraction
from pathlib import Path

import av
import cv2
import numpy as np
from jaxtyping import Bool, Float32, Float64, UInt8

from gwm.formats import ownership
from gwm.media.pictures import encode_jpeg, encode_mask_png
from gwm_model.postprocessing.components import around

TEXTURE_SIZE = 512
REFERENCE_HEIGHT_PX = 120
"""The frame height at which one texture element covers one pixel. At other heights the scene is scaled."""
OUTLINE_ANGLES = 720
ANGLES = np.arange(OUTLINE_ANGLES) * (2 * np.pi / OUTLINE_ANGLES)
SUPERSAMPLING = 3
"""The number of samples per pixel along each axis. It is odd, so that the middle one is the pixel's centre."""
NUM_SCENES, NUM_FRAMES = 8, 12
NUM_FISH = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class Scene:
    """A rendered video and its ground truth."""

    frames: UInt8[np.ndarray, "T H W 3"]
    masks: Bool[np.ndarray, "T H W"]
    """The union of all objects' masks in each frame."""
    object_ids: UInt8[np.ndarray, "T H W"]
    """The ID of the object at each pixel, or 0 for the background. An object hides those with smaller IDs."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Layer:
    """One rigid texture: the background (no outline) or an object."""

    texture: Float32[np.ndarray, "S S 3"]
    poses: Float64[np.ndarray, "T 3 3"]
    """The transform from layer coordinates to pixel coordinates in each frame."""
    outline_px: Float64[np.ndarray, " A"] | None = None
    """The distance of the outline from the layer's origin, by angle. It is None for the background."""
    is_scenery: bool = False
    """Whether the layer belongs to the background although it has an outline."""


def render_scene(
    seed: int,
    *,
    num_frames: int = 24,
    height_px: int = 120,
    width_px: int = 216,
    num_objects: int = 1,
    fish: bool = False,
) -> Scene:
    """Renders a random scene of moving objects. The same arguments always give the same scene.

    With `fish`, the objects of all scenes are of one species, and a rock that is part of the scenery stands out too.
    """
    rng = np.random.default_rng(seed)
    layers = _draw_layers(rng, num_frames, height_px, width_px, num_objects)
    if fish:
        scenery = layers[0]
        layers = [scenery, _draw_rock(rng, scenery, height_px, width_px), *map(_as_fish, layers[1:])]
    return _render(layers, height_px, width_px)


def _render(layers: list[Layer], height_px: int, width_px: int) -> Scene:
    num_frames = len(layers[0].poses)
    frames = np.empty((num_frames, height_px, width_px, 3), np.uint8)
    object_ids = np.empty((num_frames, height_px, width_px), np.uint8)
    for t in range(num_frames):
        frames[t], object_ids[t] = _render_frame(layers, t, height_px, width_px)
    return Scene(frames=frames, masks=object_ids > 0, object_ids=object_ids)


def write_video(path: str | Path, frames: UInt8[np.ndarray, "T H W 3"], fps: int = 24) -> None:
    """Writes frames atomically as an H.264 mp4 of high quality. Their height and width must be even."""
    # The demo renders only the videos that are missing.
    with (
        ownership.open_write(str(path), ownership.proven) as file,
        av.open(file.name, "w", "mp4") as container,
    ):
        stream = container.add_stream("libx264", rate=Fraction(fps), options={"crf": "12"})
        stream.height, stream.width = frames.shape[1:3]
        stream.pix_fmt = "yuv420p"
        for frame in frames:
            container.mux(stream.encode(av.VideoFrame.from_ndarray(frame, format="rgb24")))
        container.mux(stream.encode(None))


def write_davis_layout(root: str | Path, scenes: Mapping[str, Scene]) -> None:
    """Writes frames and masks {0, 255} in the folders of DAVIS 2016, for `gwm evaluate dataset=davis2016`."""
    for name, scene in scenes.items():
        for index, (frame, mask) in enumerate(zip(scene.frames, scene.masks, strict=True)):
            stem = f"480p/{name}/{index:05d}"
            ownership.write_bytes(
                f"{root}/JPEGImages/{stem}.jpg", encode_jpeg(frame, quality=95), ownership.never
            )
            ownership.write_bytes(f"{root}/Annotations/{stem}.png", encode_mask_png(mask), ownership.never)


def _draw_layers(
    rng: np.random.Generator, num_frames: int, height_px: int, width_px: int, num_objects: int
) -> list[Layer]:
    """Returns random layers for the background and the objects, from back to front."""
    palette = _draw_palette(rng, hue=rng.uniform())
    background_velocity_px = _draw_direction(rng) * rng.uniform(0.003, 0.008) * height_px
    zoom = 1.0 + rng.uniform(-0.002, 0.002) * np.arange(num_frames)
    centre_px = np.array([width_px, height_px]) / 2 + background_velocity_px * np.arange(num_frames)[:, None]
    poses = _similarities(np.zeros(num_frames), zoom, centre_px)
    objects = [
        _draw_object(rng, palette, background_velocity_px, num_frames, height_px, width_px, num_objects)
        for _ in range(num_objects)
    ]
    return [Layer(texture=_draw_texture(rng, palette), poses=poses), *objects]


def _draw_object(
    rng: np.random.Generator,
    background_palette: Float64[np.ndarray, "C 3"],
    background_velocity_px: Float64[np.ndarray, " 2"],
    num_frames: int,
    height_px: int,
    width_px: int,
    num_objects: int,
) -> Layer:
    """Returns a random object that moves by 1.6 % to 3 % of the height per frame, relative to the background."""
    area_px = rng.uniform(0.09, 0.17) * height_px * width_px / num_objects**0.6
    radius_px = float(np.sqrt(area_px / np.pi))
    size_px = np.array([width_px, height_px], dtype=np.float64)
    lowest, highest = 1.1 * radius_px * np.ones(2), size_px - 1.1 * radius_px
    start_px = rng.uniform(lowest, np.maximum(highest, lowest + 1))
    direction = _draw_direction(rng) * np.array([1.0, 0.45])
    relative_px = direction / np.linalg.norm(direction) * rng.uniform(0.016, 0.03) * height_px
    steps = np.arange(num_frames)[:, None]
    centre_px = _reflect(start_px + (background_velocity_px + relative_px) * steps, lowest, highest)
    angle = rng.uniform(0, 2 * np.pi) + rng.uniform(-0.02, 0.02) * steps[:, 0]
    scale = 1.0 + 0.1 * np.sin(rng.uniform(0, 2 * np.pi) + 0.1 * steps[:, 0])
    palette = _draw_palette(rng, hue=rng.uniform())
    palette[rng.integers(len(palette))] = background_palette[rng.integers(len(background_palette))]
    return Layer(
        texture=_draw_texture(rng, palette),
        poses=_similarities(angle, scale, centre_px),
        outline_px=_draw_outline(rng) * radius_px,
    )


def _draw_rock(rng: np.random.Generator, scenery: Layer, height_px: int, width_px: int) -> Layer:
    """Returns a random shape that moves with the background and counts as scenery."""
    place_px = rng.uniform(-0.3, 0.3, (1, 2)) * (width_px, height_px)
    return Layer(
        texture=_draw_texture(rng, _draw_palette(rng, hue=rng.uniform())),
        poses=scenery.poses @ _similarities(np.zeros(1), np.ones(1), place_px),
        outline_px=_draw_outline(rng) * 0.22 * height_px,
        is_scenery=True,
    )


def _as_fish(layer: Layer) -> Layer:
    """Returns an object's layer reshaped into a small fish with dark stripes, with the same motion."""
    body = 1 / np.hypot(np.cos(ANGLES), np.sin(ANGLES) / 0.5)
    tail = np.where(abs(ANGLES - np.pi) < 0.35, 1.25 / np.maximum(-np.cos(ANGLES), 0.1), 0)
    stripes = 0.5 + 0.5 * np.tanh(3 * np.sin(np.arange(TEXTURE_SIZE) * (2 * np.pi * 64 / TEXTURE_SIZE)))
    colours = np.outer(stripes, (150, 140, 110)) + np.outer(1 - stripes, (70, 65, 55))
    size_px = float(np.mean(layer.outline_px if layer.outline_px is not None else 1))
    return replace(
        layer,
        texture=np.tile(colours.astype(np.float32), (TEXTURE_SIZE, 1, 1)),
        outline_px=np.maximum(body, tail) * 0.9 * size_px,
    )


def _draw_direction(rng: np.random.Generator) -> Float64[np.ndarray, " 2"]:
    angle = rng.uniform(0, 2 * np.pi)
    return np.array([np.cos(angle), np.sin(angle)])


def _draw_outline(rng: np.random.Generator) -> Float64[np.ndarray, " A"]:
    """Returns a random outline's radii, about 1, by angle. It is a blob, an ellipse or a rounded polygon."""
    kind = rng.integers(3)
    if kind == 0:
        waves = np.arange(2, 6)
        amplitudes, phases = rng.uniform(0, 0.35, 4) / waves, rng.uniform(0, 2 * np.pi, 4)
        radius = 1 + (amplitudes * np.cos(ANGLES[:, None] * waves + phases)).sum(1)
    elif kind == 1:
        longer = rng.uniform(1.1, 1.4)
        radius = 1 / np.hypot(np.cos(ANGLES) / longer, np.sin(ANGLES) * longer)
    else:
        corner = 2 * np.pi / rng.integers(3, 7)
        radius = np.cos(corner / 2) / np.cos(ANGLES % corner - corner / 2)
        radius = cv2.blur(np.pad(radius, 30, mode="wrap")[None], (31, 1))[0, 30:-30]
    return np.asarray(radius / np.sqrt(np.mean(radius**2)), np.float64)


def _draw_palette(rng: np.random.Generator, hue: float) -> Float64[np.ndarray, "C 3"]:
    """Returns four random RGB colours in [0, 1] of neighbouring hues, from dark to light."""
    hues = (hue + rng.uniform(-0.1, 0.1, 4)) % 1.0
    hsv = np.stack([hues * 360, rng.uniform(0.2, 0.75, 4), np.linspace(0.2, 0.95, 4)], -1).astype(np.float32)
    return np.asarray(cv2.cvtColor(hsv[None], cv2.COLOR_HSV2RGB)[0], np.float64)


def _draw_texture(
    rng: np.random.Generator, palette: Float64[np.ndarray, "C 3"]
) -> Float32[np.ndarray, "S S 3"]:
    """Returns a random seamless RGB texture in [0, 255]: noise, wavy stripes or soft checks, with fine grain."""
    rows, columns = np.mgrid[:TEXTURE_SIZE, :TEXTURE_SIZE] * (2 * np.pi / TEXTURE_SIZE)
    coarse = _noise(rng, exponent=1.6)
    kind = rng.integers(3)
    if kind == 0:
        field = coarse
    elif kind == 1:
        across, down = rng.integers(8, 24, 2) * rng.choice([-1, 1], 2)
        field = 0.5 + 0.5 * np.sin(across * columns + down * rows + 4 * coarse)
    else:
        number = rng.integers(10, 18)
        waves = np.sin(number * columns + 2 * coarse) * np.sin(number * rows - 2 * coarse)
        field = 0.5 + 0.5 * np.tanh(4 * waves)
    field = np.clip(0.75 * field + 0.25 * _noise(rng, exponent=0.7), 0, 1)
    stops = np.linspace(0, 1, len(palette))
    channels = [255 * np.interp(field, stops, channel) for channel in palette.T]
    return np.stack(channels, -1, dtype=np.float32, casting="same_kind")


def _noise(rng: np.random.Generator, exponent: float) -> Float64[np.ndarray, "S S"]:
    """Returns periodic noise in [0, 1] whose amplitude is proportional to `frequency ** -exponent`."""
    frequency = np.hypot(np.fft.fftfreq(TEXTURE_SIZE)[:, None], np.fft.rfftfreq(TEXTURE_SIZE))
    frequency[0, 0] = 1.0
    amplitude = frequency**-exponent * (frequency > 1 / 128) * (frequency < 1 / 4)
    noise = np.fft.irfft2(np.fft.rfft2(rng.standard_normal((TEXTURE_SIZE, TEXTURE_SIZE))) * amplitude)
    return np.asarray(np.clip(0.5 + noise / (4 * noise.std()), 0, 1), np.float64)


def _similarities(
    angle: Float64[np.ndarray, " T"], scale: Float64[np.ndarray, " T"], centre_px: Float64[np.ndarray, "T 2"]
) -> Float64[np.ndarray, "T 3 3"]:
    """Returns each frame's similarity transform, which rotates, scales, and moves the origin to `centre_px`."""
    cosine, sine = scale * np.cos(angle), scale * np.sin(angle)
    zero, one = np.zeros_like(angle), np.ones_like(angle)
    rows = [[cosine, -sine, centre_px[:, 0]], [sine, cosine, centre_px[:, 1]], [zero, zero, one]]
    return np.moveaxis(np.array(rows), -1, 0)


def _reflect(
    position: Float64[np.ndarray, "T 2"],
    lowest: Float64[np.ndarray, " 2"],
    highest: Float64[np.ndarray, " 2"],
) -> Float64[np.ndarray, "T 2"]:
    """Reflects positions at the bounds `lowest` and `highest`, so that a path bounces between them."""
    span = np.maximum(highest - lowest, 1.0)
    phase = (position - lowest) % (2 * span)
    return np.asarray(lowest + np.minimum(phase, 2 * span - phase), np.float64)


def _render_frame(
    layers: list[Layer], t: int, height_px: int, width_px: int
) -> tuple[UInt8[np.ndarray, "H W 3"], UInt8[np.ndarray, "H W"]]:
    """Renders frame `t`, and returns its RGB image and the ID of the object at each pixel's centre."""
    offset = (SUPERSAMPLING - 1) / 2
    y, x = np.ogrid[: height_px * SUPERSAMPLING, : width_px * SUPERSAMPLING]
    y, x = (y - offset) / SUPERSAMPLING, (x - offset) / SUPERSAMPLING
    ids = np.zeros((y.size, x.size), np.uint8)
    image = np.zeros((*ids.shape, 3), np.float32)
    texture_scale = REFERENCE_HEIGHT_PX / height_px
    for number, layer in enumerate(layers):
        u, v = (row[0] * x + row[1] * y + row[2] for row in np.linalg.inv(layer.poses[t])[:2])
        covered = np.ones(ids.shape, bool)
        if layer.outline_px is not None:
            covered = u * u + v * v <= layer.outline_px.max() ** 2
            near = v[covered], u[covered]
            radius = np.interp(np.arctan2(*near), ANGLES, layer.outline_px, period=2 * np.pi)
            covered[covered.copy()] = np.hypot(*near) < radius
        if not covered.any():
            continue
        box = around(covered)
        column, row = (_wrapped(c[box] * texture_scale) for c in (u, v))
        colour = cv2.remap(layer.texture, column, row, cv2.INTER_LINEAR, borderMode=cv2.BORDER_WRAP)
        cv2.copyTo(colour, covered[box].view(np.uint8), image[box])
        ids[covered] = number * (not layer.is_scenery)
    picture = cv2.resize(image, (width_px, height_px), interpolation=cv2.INTER_AREA)
    middle = SUPERSAMPLING // 2
    return np.rint(picture).astype(np.uint8), ids[middle::SUPERSAMPLING, middle::SUPERSAMPLING]


def _wrapped(position: Float64[np.ndarray, "H W"]) -> np.ndarray:
    """Returns `position % TEXTURE_SIZE` in float32, several times faster than NumPy's remainder."""
    return np.asarray(position - np.floor(position / TEXTURE_SIZE) * TEXTURE_SIZE, np.float32)


def write_scenes(videos: str, truth: str) -> None:
    """Renders the demo's scenes that do not exist yet, each as an mp4 with ground truth in the DAVIS 2016 layout."""
    Path(videos).mkdir(parents=True, exist_ok=True)
    for seed in range(NUM_SCENES):
        path = Path(videos, f"scene-{seed}.mp4")
        if path.exists():
            continue
        scene = render_scene(seed, num_frames=NUM_FRAMES, num_objects=NUM_FISH, fish=True)
        write_davis_layout(truth, {path.stem: scene})
        write_video(path, scene.frames)
