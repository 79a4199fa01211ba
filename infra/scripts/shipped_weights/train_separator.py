"""Trains the separator that ships with gwm on drawn figures, without any image or label: python train_separator.py."""

from collections.abc import Callable, Sequence
from itertools import pairwise

import cv2
import numpy as np
import torch
from safetensors.torch import save_file

from gwm.common.torch_setup import set_up_torch
from gwm.extras.recordings.algorithms.tracks.composites import OBJECT_PX, composite
from gwm.extras.recordings.algorithms.tracks.separator import WEIGHTS_FILE, Separator

NUM_STEPS = 8000
LEARNING_RATE = 5e-3
NUM_SCENES = 1200
"""A scene is a set of figures of one kind, from which a composite takes its objects."""
FIGURES_PER_SCENE = 8
SHEET_PX = 192
"""The side of the canvas on which one figure is drawn."""
UNIT_PX = 90
"""The length of one unit of a drawing's coordinates."""

Numbers = Sequence[float] | np.ndarray
random = np.random.default_rng(0)
between = random.uniform


class Sheet:
    """A canvas for one figure, which is about one unit large and centred on the origin."""

    def __init__(self, background: np.ndarray) -> None:
        self._pixels = np.full((SHEET_PX, SHEET_PX, 4), [*background, 0], np.uint8)

    def oval(self, centre: Numbers, radii: Numbers, colour: np.ndarray, angle: float = 0) -> None:
        """Draws a filled ellipse."""
        axes = [round(UNIT_PX * radius) for radius in radii]
        cv2.ellipse(self._pixels, self._at(centre), axes, np.degrees(angle), 0, 360, [*colour, 255], -1)

    def block(self, corners: Sequence[Numbers], colour: np.ndarray) -> None:
        """Draws a filled polygon."""
        cv2.fillPoly(self._pixels, [np.array([*map(self._at, corners)])], [*colour, 255])

    def limb(self, start: Numbers, bends: Numbers, length: float, width: float, colour: np.ndarray) -> None:
        """Draws a chain of ever thinner strokes, each turned by its bend in radians. Without bends it hangs down."""
        angles = np.cumsum(bends)
        joints = np.cumsum([start, *np.c_[np.sin(angles), np.cos(angles)] * length / len(bends)], 0)
        for number, (one, other) in enumerate(pairwise(map(self._at, joints))):
            cv2.line(self._pixels, one, other, [*colour, 255], max(2, round(UNIT_PX * width * 0.8**number)))

    def cutout(self) -> np.ndarray:
        """Returns the figure as RGBA at about the network's object size, with random shading and grain."""
        left, top, width, height = cv2.boundingRect(self._pixels[..., 3].copy())
        zoom = OBJECT_PX / np.sqrt(width * height) * (max(width, height) / min(width, height) / 2) ** -0.3
        box = self._pixels[top : top + height, left : left + width]
        small = cv2.resize(box, None, fx=zoom, fy=zoom, interpolation=cv2.INTER_AREA).astype(float)
        for cells in (3, 8, 20):
            shade = cv2.resize(random.normal(0, between(0, 0.22), (cells, cells)), small.shape[1::-1])
            small[..., :3] *= np.exp(shade)[..., None]
        return np.asarray(small.clip(0, 255), np.uint8)

    @staticmethod
    def _at(point: Numbers) -> list[int]:
        """Converts a point of the drawing to pixels."""
        return [round(SHEET_PX / 2 + UNIT_PX * coordinate) for coordinate in point]


def random_colour() -> np.ndarray:
    """Returns a random colour, which is mostly dark and dull, like clothes."""
    tint = np.exp(random.normal(0, random.choice([0.02, 0.15, 0.5]), 3))
    return np.asarray((15 + 220 * random.random() ** 2) * tint).clip(0, 255)


def walker(sheet: Sheet, _: np.ndarray) -> None:
    """Draws a person from any side. Some have a coat, a bag or a shadow, or no legs, as behind a table."""
    coat = random_colour()
    trousers = random_colour()
    half = between(0.06, 0.12)
    stride = between(0, 0.45)
    if random.random() < 0.93:
        if random.random() < 0.12:
            sheet.oval((between(-0.1, 0.1), 0.5), (between(0.1, 0.2), 0.025), random_colour() / 2)
        for side in (-1, 1):
            bends = side * stride + between(-0.1, 0.1), between(-0.45, 0.05)
            sheet.limb(
                (side * (half - 0.06), 0.02), bends, between(0.42, 0.48), between(0.07, 0.11), trousers
            )
    lean, hem = between(-0.03, 0.05), between(0, 0.14)
    sheet.block([(lean - half, -0.3), (lean, -0.37), (lean + half, -0.3), (half, hem), (-half, hem)], coat)
    for side in (-1, 1):
        bends = side * random.exponential(0.2), random.normal(0, 0.6)
        sheet.limb((lean + side * half * 0.8, -0.29), bends, 0.33, 0.06, coat * between(0.7, 1.2))
    for _patch in range(random.integers(3)):
        sheet.oval(between((-0.13, -0.25), (0.13, 0.1)), between(0.02, (0.07, 0.11)), random_colour())
    sheet.oval((1.5 * lean, -0.42), between(0.9, 1.3) * np.array([0.05, 0.065]), random_colour() / 2)
    skin = between(0.3, 1.1) * np.array([210, 160, 140])
    sheet.oval((1.5 * lean + between(0, 0.02), -0.4), (between(0, 0.045), 0.05), skin)


def insect(sheet: Sheet, colour: np.ndarray) -> None:
    """Draws an insect from above, with or without legs and wings."""
    half, legs, has_wings = between(0.09, 0.18), between(0.1, 0.45), random.random() < 0.6
    for side in (-1, 1):
        for angle in (0.7, 1.5, 2.4):
            sheet.limb((0, -0.1), random.normal((side * angle, 0), 0.3), legs, 0.03, colour / 2)
        if has_wings:
            angle = side * random.exponential(0.3)
            sheet.oval((0.35 * np.sin(angle), 0.35 * np.cos(angle) - 0.1), (0.11, 0.3), colour * 0.6, -angle)
    for y, radii in ((0.15, (half, 0.22)), (-0.13, (half, 0.16)), (-0.34, (0.8 * half, 0.08))):
        sheet.oval((0, y), radii, colour * between(0.8, 1.1))


def swimmer(sheet: Sheet, colour: np.ndarray) -> None:
    """Draws a body with a tail: a fish, a worm or a mouse."""
    length, bend = between(0.08, 0.35), random.normal(0, 0.2)
    sheet.limb((0, -0.1), random.normal(bend, 0.2, 5), between(0.3, 0.9), between(0.04, 0.16), colour)
    sheet.oval((0, -0.05 - length), (length * between(0.35, 0.7), length), colour * between(0.7, 1.1))


def blob(sheet: Sheet, colour: np.ndarray) -> None:
    """Draws a cell or a ball, with spots."""
    sheet.oval((0, 0), (between(0.22, 0.45), 0.45), colour * between(0.6, 1.3))
    for _ in range(random.integers(5)):
        sheet.oval(between(-0.2, 0.2, 2), between(0.03, 0.2, 2), (colour + random_colour()) / 2)


def vehicle(sheet: Sheet, _: np.ndarray) -> None:
    """Draws a vehicle from the side or the front."""
    paint, half, roof, top = random_colour(), between(0.25, 0.6), between(0.4, 0.9), between(-0.4, -0.15)
    cabin = np.array([(-0.9 * half, 0), (-roof * half, top), (roof * half * 0.8, top), (roof * half, 0)])
    sheet.block([*cabin], paint)
    sheet.block([*cabin * between(0.6, 0.85)], random_colour() / 2)
    sheet.block([(-half, -0.02), (half, 0), (half, 0.2), (-half, 0.2)], paint)
    for side in (-1, 1):
        sheet.oval((side * half * 0.65, 0.2), (0.08, 0.08), random_colour() / 5)


def quadruped(sheet: Sheet, colour: np.ndarray) -> None:
    """Draws a four-legged animal from the side."""
    half, legs = between(0.2, 0.4), between(0.2, 0.5)
    for side in (-1, -1, 1, 1):
        sheet.limb((side * half * 0.7, 0), random.normal(0, 0.3, 2), legs, 0.08, colour * between(0.6, 1))
    sheet.oval((0, 0), (half, between(0.12, 0.2)), colour)
    sheet.limb(
        (half * 0.8, -0.03), (between(1, 2.8), -0.8), between(0.2, 0.4), 0.15, colour * between(0.6, 1.3)
    )


KINDS: list[Callable[[Sheet, np.ndarray], None]] = [
    *[walker] * 6,
    insect,
    insect,
    swimmer,
    blob,
    vehicle,
    quadruped,
]


def scene(number: int) -> tuple[list[np.ndarray], bool]:
    """Returns cutouts of figures of one kind on one background colour, and whether they are seen from above."""
    draw = KINDS[number % len(KINDS)]
    background = random_colour()
    colour = random_colour()
    sheets = [Sheet(background) for _ in range(FIGURES_PER_SCENE)]
    for sheet in sheets:
        draw(sheet, colour)
    return [sheet.cutout() for sheet in sheets], draw in (insect, swimmer, blob)


def main() -> None:
    """Trains a new separator, and replaces the weights that ship with gwm."""
    set_up_torch(1)
    torch.manual_seed(0)
    scenes = [scene(number) for number in range(NUM_SCENES)]
    separator = Separator()
    losses = []

    def sample() -> tuple[np.ndarray, np.ndarray]:
        cutouts, any_orientation = scenes[random.integers(NUM_SCENES)]
        zoom = float(np.exp(random.triangular(-0.6, 0, 0.65)))
        order = random.permutation(FIGURES_PER_SCENE)
        num_objects = round(between(1.6, 5) / zoom)
        chosen = [cutouts[index] for index in order[:num_objects]]
        return composite(chosen, random, zoom=zoom, any_orientation=any_orientation, roughness=1.0)

    for step, loss in enumerate(separator.fit(sample, NUM_STEPS, LEARNING_RATE), 1):
        losses.append(loss)
        if step % 250 == 0:
            print(f"step {step}: loss {np.mean(losses[-250:]):.3f}", flush=True)
            save_file(
                {name: tensor.contiguous() for name, tensor in separator.state_dict().items()}, WEIGHTS_FILE
            )


if __name__ == "__main__":
    main()
