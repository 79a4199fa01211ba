"""The colours of classes, and the legend that names them in a picture.

A legend shows each class's number and name. If all classes would fill more than half the height, it lists only those
in the frame. OpenCV 5's font has Latin, Greek, Cyrillic, Chinese, Japanese and Korean letters, and OpenCV 4's only
ASCII. A letter that the font lacks is shown as a question mark.
"""

import colorsys
from collections.abc import Collection, Sequence

import cv2
import numpy as np
from jaxtyping import UInt8

from gwm.common.console import printable
from gwm_model.detector.objects import Category

Colour = tuple[int, ...]
"""Red, green and blue, from 0 to 255."""

FIRST_COLOURS = (
    (255, 214, 64),
    (64, 156, 255),
    (255, 72, 88),
    (60, 200, 90),
    (240, 90, 240),
    (70, 235, 240),
    (255, 140, 40),
    (160, 120, 255),
    (200, 250, 110),
    (255, 190, 210),
    (30, 160, 150),
    (185, 135, 90),
)
"""Colours that are easy to tell apart, and light enough for black text."""
GOLDEN_TURN = 0.381966
"""The step between the hues of further classes, which never returns to an earlier hue."""
FONT = cv2.FONT_HERSHEY_SIMPLEX
LINES_OF_A_PICTURE = 30
MIN_LINE_PX = 13
LINE_PX_AT_SCALE_1 = 36
MAX_CHARACTERS = 32


def class_colours(names: Sequence[str]) -> dict[str, Colour]:
    """Returns the colour of each of a model's classes, by its name."""
    colours: list[Colour] = [*FIRST_COLOURS]
    for place in range(len(colours), len(names)):
        shares = colorsys.hsv_to_rgb(place * GOLDEN_TURN % 1, 0.4 + 0.15 * (place % 3), 0.95)
        colours.append(tuple(round(255 * share) for share in shares))
    return dict(zip(names, colours, strict=False))


def draw_legend(
    picture: UInt8[np.ndarray, "H W 3"], classes: Sequence[Category], in_view: Collection[str]
) -> None:
    """Lists the classes in a picture's upper left corner; only those `in_view` if all would fill half its height.

    Each name follows its number, which identifies the class even if the font lacks its script.
    """
    colours = class_colours([category.name for category in classes])
    line_px = max(MIN_LINE_PX, min(picture.shape[:2]) // LINES_OF_A_PICTURE)
    scale = line_px / LINE_PX_AT_SCALE_1
    margin_px = line_px // 5
    if len(classes) * line_px > len(picture) / 2:
        classes = [category for category in classes if category.name in in_view]
    for place, category in enumerate(classes[: len(picture) // line_px]):
        text = f"#{category.id} {_shortened(printable(category.name))}"
        (text_px, _), _ = cv2.getTextSize(text, FONT, scale, 1)
        line = picture[place * line_px : (place + 1) * line_px]
        line[:, : line_px + text_px + margin_px] //= 4
        line[margin_px:-margin_px, margin_px : line_px - margin_px] = colours[category.name]
        cv2.putText(line, text, (line_px, line_px * 3 // 4), FONT, scale, (255, 255, 255), 1, cv2.LINE_AA)


def _shortened(name: str) -> str:
    return name if len(name) <= MAX_CHARACTERS else f"{name[:MAX_CHARACTERS]}..."
