"""Trains the general separator on drawn figures, without any photograph or label: python train_separator.py."""

from collections.abc import Callable, Sequence
from itertools import pairwise

import cv2
import numpy as np
import torch
from safetensors.torch import save_file

from gwm.common.torch_setup import set_up_torch
from gwm_model.extras.tracks.composites import OBJECT_PX, composite
from gwm_model.extras.tracks.separator import WEIGHTS_FILE, Separator

STEPS, LEARNING_RATE, NUM_SCENES = 8000, 5e-3, 1200
SHEET_PX, UNIT_PX = 192, 90
Numbers = Sequence[float] | np.ndarray
random = np.random.default_rng(0)
between = random.uniform


class Sheet:
    """A drawing around the origin, of about one unit."""

    def __init__(self, scenery: np.ndarray) -> None:
        self._pixels = np.full((SHEET_PX, SHEET_PX, 4), [*scenery, 0], np.uint8)

    def oval(self, centre: Numbers, radii: Numbers, colour: np.ndarray, angle: float = 0) -> None:
        """A filled ellipse."""
        axes = [round(UNIT_PX * radius) for radius in radii]
        cv2.ellipse(self._pixels, self._at(centre), axes, np.degrees(angle), 0, 360, [*colour, 255], -1)

    def block(self, corners: Sequence[Numbers], colour: np.ndarray) -> None:
        """A filled polygon."""
        cv2.fillPoly(self._pixels, [np.array([*map(self._at, corners)])], [*colour, 255])

    def limb(self, start: Numbers, bends: Numbers, length: float, width: float, colour: np.ndarray) -> None:
        """A chain of strokes that grow thinner; without a bend it hangs down."""
        angles = np.cumsum(bends)
        joints = np.cumsum([start, *np.c_[np.sin(angles), np.cos(angles)] * length / len(bends)], 0)
        for number, (one, other) in enumerate(pairwise(map(self._at, joints))):
            cv2.line(self._pixels, one, other, [*colour, 255], max(2, round(UNIT_PX * width * 0.8**number)))

    def cutout(self) -> np.ndarray:
        """The drawing at the usual size, with shades and grain."""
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
        return [round(SHEET_PX / 2 + UNIT_PX * each) for each in point]


def any_colour() -> np.ndarray:
    """Mostly dark and dull, like clothes."""
    tint = np.exp(random.normal(0, random.choice([0.02, 0.15, 0.5]), 3))
    return np.asarray((15 + 220 * random.random() ** 2) * tint).clip(0, 255)


def walker(sheet: Sheet, _: np.ndarray) -> None:
    """From any side, some with a coat, a bag or a shadow, or without legs as behind a table."""
    coat, trousers, half, stride = any_colour(), any_colour(), between(0.06, 0.12), between(0, 0.45)
    if random.random() < 0.93:
        if random.random() < 0.12:
            sheet.oval((between(-0.1, 0.1), 0.5), (between(0.1, 0.2), 0.025), any_colour() / 2)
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
        sheet.oval(between((-0.13, -0.25), (0.13, 0.1)), between(0.02, (0.07, 0.11)), any_colour())
    sheet.oval((1.5 * lean, -0.42), between(0.9, 1.3) * np.array([0.05, 0.065]), any_colour() / 2)
    skin = between(0.3, 1.1) * np.array([210, 160, 140])
    sheet.oval((1.5 * lean + between(0, 0.02), -0.4), (between(0, 0.045), 0.05), skin)


def insect(sheet: Sheet, colour: np.ndarray) -> None:
    """From above, with or without legs and wings."""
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
    """A body with a tail: a fish, a worm or a mouse."""
    length, bend = between(0.08, 0.35), random.normal(0, 0.2)
    sheet.limb((0, -0.1), random.normal(bend, 0.2, 5), between(0.3, 0.9), between(0.04, 0.16), colour)
    sheet.oval((0, -0.05 - length), (length * between(0.35, 0.7), length), colour * between(0.7, 1.1))


def blob(sheet: Sheet, colour: np.ndarray) -> None:
    """A cell or a ball, with spots."""
    sheet.oval((0, 0), (between(0.22, 0.45), 0.45), colour * between(0.6, 1.3))
    for _ in range(random.integers(5)):
        sheet.oval(between(-0.2, 0.2, 2), between(0.03, 0.2, 2), (colour + any_colour()) / 2)


def vehicle(sheet: Sheet, _: np.ndarray) -> None:
    """From the side or the front."""
    paint, half, roof, top = any_colour(), between(0.25, 0.6), between(0.4, 0.9), between(-0.4, -0.15)
    cabin = np.array([(-0.9 * half, 0), (-roof * half, top), (roof * half * 0.8, top), (roof * half, 0)])
    sheet.block([*cabin], paint)
    sheet.block([*cabin * between(0.6, 0.85)], any_colour() / 2)
    sheet.block([(-half, -0.02), (half, 0), (half, 0.2), (-half, 0.2)], paint)
    for side in (-1, 1):
        sheet.oval((side * half * 0.65, 0.2), (0.08, 0.08), any_colour() / 5)


def quadruped(sheet: Sheet, colour: np.ndarray) -> None:
    """From the side."""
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
    """Figures of one kind before one scenery, and whether they are seen from above."""
    draw, scenery, colour = KINDS[number % len(KINDS)], any_colour(), any_colour()
    sheets = [Sheet(scenery) for _ in range(8)]
    for sheet in sheets:
        draw(sheet, colour)
    return [sheet.cutout() for sheet in sheets], draw in (insect, swimmer, blob)


def main() -> None:
    """Replaces the separator's weights."""
    set_up_torch(1)
    torch.manual_seed(0)
    scenes, separator, losses = [*map(scene, range(NUM_SCENES))], Separator(), []

    def sample() -> tuple[np.ndarray, np.ndarray]:
        cutouts, turns = scenes[random.integers(NUM_SCENES)]
        zoom = float(np.exp(random.triangular(-0.6, 0, 0.65)))
        some = [cutouts[each] for each in random.permutation(8)[: round(between(1.6, 5) / zoom)]]
        return composite(some, random, zoom=zoom, turns=turns, roughness=1.0)

    for step, loss in enumerate(separator.fit(sample, STEPS, LEARNING_RATE), 1):
        losses.append(loss)
        if step % 250 == 0:
            print(f"step {step}: loss {np.mean(losses[-250:]):.3f}", flush=True)
            save_file(
                {name: each.contiguous() for name, each in separator.state_dict().items()}, WEIGHTS_FILE
            )


if __name__ == "__main__":
    main()
