"""An object without its background: its opacity, soft along the edge, and its own colours there.

The opacity is fitted to the colours on both sides of the edge by a guided filter (He, Sun and Tang, TPAMI 2013). On
pictures that were put together with a known opacity, its error along sharp edges and hair is smaller than that of
closed-form matting (Levin, Lischinski and Weiss, PAMI 2008); for wide blur it is larger.

A half-transparent pixel shows the background too. This fraction is taken out with the mean colours of both sides around
the pixel (Forte, ICIP 2021).

Both are fitted on a small picture, and applied to the edge of the whole one. This module needs NumPy and OpenCV alone.
"""

from dataclasses import dataclass

import cv2
import numpy as np
from jaxtyping import Bool, Float, Int64

from gwm_model.images import DOWNSCALED_SIDE_PX, Image, downscaled_size, resize_image

EDGE_SHARE = 6 / DOWNSCALED_SIDE_PX
"""Reach of a soft edge, as a fraction of the longest side: more suits blur, and less suits sharp edges."""
EPSILON = 1e-4
"""Keeps the filter's functions finite where all colours around are one; colours are 0 to 1 there."""
ROW_PX = 2**14
"""OpenCV takes no rows that are much longer."""

Pixels = Float[np.ndarray, "... 3"]


def soft_edges(image: Image, mask: Bool[np.ndarray, "H W"]) -> Float[np.ndarray, "H W"]:
    """The object's opacity, 0 to 1: soft along its edge, as hair, fur and motion blur are."""
    edge = Edge.of(image, mask)
    opacity = mask.astype(np.float32)
    if len(edge.rows):
        opacity[edge.rows, edge.columns] = edge.opacity(image[edge.rows, edge.columns].astype(np.float32))
    return opacity


@dataclass(frozen=True, slots=True)
class Edge:
    """The pixels along the edge of a mask, and what a small picture tells of them."""

    rows: Int64[np.ndarray, " N"]
    columns: Int64[np.ndarray, " N"]
    scale: tuple[float, float]
    """Height and width of the small picture, as fractions of the image's."""
    picture: Pixels
    soft: Float[np.ndarray, "h w"]
    """The opacity in the small picture."""
    functions: Float[np.ndarray, "h w 4"]
    """Linear functions from a pixel's colour to its opacity: slopes and offset."""

    @classmethod
    def of(cls, image: Image, mask: Bool[np.ndarray, "H W"]) -> "Edge":
        """Finds a mask's edge, and fits opacity to colour there in the downscaled image."""
        height, width = downscaled_size(*mask.shape)
        picture = resize_image(image, height, width).astype(np.float32)
        fraction = cv2.resize(mask.astype(np.float32), (width, height), interpolation=cv2.INTER_AREA)
        hard = (fraction > 0.5).astype(np.float32)
        reach = max(1, round(EDGE_SHARE * max(height, width)))
        functions = _fitted(picture / 255, hard, reach)
        around = window_mean(hard, reach)
        is_edge = (around > 0) & (around < 1)
        soft = np.where(is_edge, _applied(functions, picture), hard)
        whole = cv2.resize(is_edge.astype(np.uint8), mask.shape[::-1], interpolation=cv2.INTER_NEAREST)
        rows, columns = np.nonzero(whole)
        scale = height / mask.shape[0], width / mask.shape[1]
        return cls(rows, columns, scale, picture, soft, functions)

    def opacity(self, pixels: Pixels) -> Float[np.ndarray, " N"]:
        """The opacity of the edge's pixels in the whole image."""
        return _applied(self.sampled(self.functions), pixels)

    def sampled(self, maps: Float[np.ndarray, "h w C"]) -> Float[np.ndarray, "N C"]:
        """Maps of the small picture at the edge's pixels, interpolated; at most four."""
        shape = -(-len(self.rows) // ROW_PX), ROW_PX
        x, y = (
            np.resize((places + 0.5) * scale - 0.5, shape).astype(np.float32)
            for places, scale in ((self.columns, self.scale[1]), (self.rows, self.scale[0]))
        )
        found = cv2.remap(maps, x, y, cv2.INTER_LINEAR, borderMode=cv2.BORDER_REPLICATE)
        return np.asarray(found.reshape(-1, maps.shape[2])[: len(self.rows)])


def _fitted(colours: Pixels, hard: Float[np.ndarray, "h w"], reach: int) -> Float[np.ndarray, "h w 4"]:
    """For each pixel the mean of the functions that fit the mask to the colours in the windows around it."""
    mean, fraction = window_mean(colours, reach), window_mean(hard, reach)
    functions = np.dstack([np.zeros_like(colours), fraction])
    where = (fraction > 0) & (fraction < 1)  # elsewhere, the mask has one value
    squares = window_mean(np.einsum("hwi,hwj->hwij", colours, colours).reshape(*hard.shape, 9), reach)[where]
    variance = squares.reshape(-1, 3, 3) - np.einsum("ni,nj->nij", mean[where], mean[where])
    covariance = window_mean(colours * hard[..., None], reach)[where] - mean[where] * fraction[where][:, None]
    slopes = np.linalg.solve(variance + EPSILON * np.eye(3, dtype=np.float32), covariance[..., None])[..., 0]
    functions[where] = np.column_stack([slopes, fraction[where] - (slopes * mean[where]).sum(1)])
    return window_mean(functions, reach)


def _applied(functions: Float[np.ndarray, "... 4"], pixels: Pixels) -> Float[np.ndarray, "..."]:
    """The opacity of pixels, whose colours are 0 to 255."""
    opacity = (functions[..., :3] * pixels).sum(-1) / 255 + functions[..., 3]
    return np.asarray(opacity.clip(0, 1), np.float32)


def window_mean(maps: Float[np.ndarray, "h w *C"], reach: int) -> Float[np.ndarray, "h w *C"]:
    """Over windows of so many pixels to each side."""
    return np.asarray(cv2.blur(maps, (2 * reach + 1, 2 * reach + 1)))
