"""Alpha matting for cut-outs: estimates an object's opacity and foreground colours along the edge of its mask.

The opacity is fitted to the colours on both sides of the edge by a guided filter (He, Sun and Tang, TPAMI 2013). On
synthetic composites with a known opacity, its error along sharp edges and hair is smaller than that of
closed-form matting (Levin, Lischinski and Weiss, PAMI 2008); for wide blur it is larger.

A half-transparent pixel shows the background too. This fraction is taken out with the mean colours of both sides around
the pixel (Forte, ICIP 2021).

Both are fitted on a downscaled image, and applied to the edge at full size. This module needs only NumPy and OpenCV.
"""

import math
from dataclasses import dataclass

import cv2
import numpy as np
from jaxtyping import Bool, Float, Int64

from gwm_model.images import DOWNSCALED_SIDE_PX, Image, downscaled_size, resize_image, resize_map

EDGE_SHARE = 6 / DOWNSCALED_SIDE_PX
"""Reach of a soft edge, as a fraction of the longest side: more suits blur, and less suits sharp edges."""
EPSILON = 1e-4
"""The guided filter's regularisation, for colours in [0, 1]; it keeps the fit finite in uniform windows."""
ROW_PX = 2**14
"""Row length into which lists of pixels are folded for `cv2.remap`, which rejects much longer rows."""

Pixels = Float[np.ndarray, "... 3"]


def soft_edges(image: Image, mask: Bool[np.ndarray, "H W"]) -> Float[np.ndarray, "H W"]:
    """Returns the object's alpha matte, 0 to 1, which is soft along its edge for hair, fur and motion blur."""
    edge = Edge.of(image, mask)
    opacity = mask.astype(np.float32)
    if len(edge.rows):
        opacity[edge.rows, edge.columns] = edge.opacity(image[edge.rows, edge.columns].astype(np.float32))
    return opacity


@dataclass(frozen=True, slots=True)
class Edge:
    """The pixels along a mask's edge, with a colour-to-opacity model that is fitted on the downscaled image."""

    rows: Int64[np.ndarray, " N"]
    columns: Int64[np.ndarray, " N"]
    scale: tuple[float, float]
    """Height and width of the downscaled image, as fractions of the full image's."""
    picture: Pixels
    """The downscaled image, with colours from 0 to 255."""
    soft: Float[np.ndarray, "h w"]
    """The opacity at the size of the downscaled image."""
    coefficients: Float[np.ndarray, "h w 4"]
    """Linear functions from a pixel's colour to its opacity: slopes and offset."""

    @classmethod
    def of(cls, image: Image, mask: Bool[np.ndarray, "H W"]) -> "Edge":
        """Finds a mask's edge, and fits opacity to colour there in the downscaled image."""
        height, width = downscaled_size(*mask.shape)
        picture = resize_image(image, height, width).astype(np.float32)
        hard_mask = (resize_map(mask, (height, width)) > 0.5).astype(np.float32)
        reach = max(1, round(EDGE_SHARE * max(height, width)))
        coefficients = _fit_coefficients(picture / 255, hard_mask, reach)
        mean_mask = window_mean(hard_mask, reach)
        is_edge = (mean_mask > 0) & (mean_mask < 1)
        soft = np.where(is_edge, _opacity_of(coefficients, picture), hard_mask)
        full_size_edge = cv2.resize(
            is_edge.astype(np.uint8), mask.shape[::-1], interpolation=cv2.INTER_NEAREST
        )
        rows, columns = np.nonzero(full_size_edge)
        scale = height / mask.shape[0], width / mask.shape[1]
        return cls(rows, columns, scale, picture, soft, coefficients)

    def opacity(self, pixels: Pixels) -> Float[np.ndarray, " N"]:
        """Returns the opacity of the edge's pixels at full resolution, given their colours."""
        return _opacity_of(self.sampled(self.coefficients), pixels)

    def sampled(self, maps: Float[np.ndarray, "h w C"]) -> Float[np.ndarray, "N C"]:
        """Samples downscaled maps of at most four channels at the edge's pixels, bilinearly."""
        num_pixels = len(self.rows)
        folded_shape = math.ceil(num_pixels / ROW_PX), ROW_PX
        scale_y, scale_x = self.scale
        x = np.resize((self.columns + 0.5) * scale_x - 0.5, folded_shape).astype(np.float32)
        y = np.resize((self.rows + 0.5) * scale_y - 0.5, folded_shape).astype(np.float32)
        samples = cv2.remap(maps, x, y, cv2.INTER_LINEAR, borderMode=cv2.BORDER_REPLICATE)
        return np.asarray(samples.reshape(-1, maps.shape[2])[:num_pixels])


def _fit_coefficients(
    colours: Pixels, hard_mask: Float[np.ndarray, "h w"], reach: int
) -> Float[np.ndarray, "h w 4"]:
    """Returns the guided filter's coefficients: per pixel, the mean linear fit of mask to colour in nearby windows."""
    mean_mask = window_mean(hard_mask, reach)
    coefficients = np.dstack([np.zeros_like(colours), mean_mask])
    is_edge = (mean_mask > 0) & (mean_mask < 1)  # elsewhere, the mask has one value

    def mean_at_edge(maps: Float[np.ndarray, "h w C"]) -> Float[np.ndarray, "N C"]:
        return np.asarray(window_mean(maps, reach)[is_edge])

    coverage = mean_mask[is_edge]
    mean_colour = mean_at_edge(colours)
    second_moments = mean_at_edge(np.einsum("hwi,hwj->hwij", colours, colours).reshape(*hard_mask.shape, 9))
    variance = second_moments.reshape(-1, 3, 3) - np.einsum("ni,nj->nij", mean_colour, mean_colour)
    covariance = mean_at_edge(colours * hard_mask[..., None]) - mean_colour * coverage[:, None]
    slopes = np.linalg.solve(variance + EPSILON * np.eye(3, dtype=np.float32), covariance[..., None])[..., 0]
    offsets = coverage - (slopes * mean_colour).sum(1)
    coefficients[is_edge] = np.column_stack([slopes, offsets])
    return window_mean(coefficients, reach)


def _opacity_of(coefficients: Float[np.ndarray, "... 4"], pixels: Pixels) -> Float[np.ndarray, "..."]:
    """Applies the fitted linear functions to colours in 0..255; returns the opacity."""
    slopes = coefficients[..., :3]
    offsets = coefficients[..., 3]
    opacity = (slopes * pixels).sum(-1) / 255 + offsets
    return np.asarray(opacity.clip(0, 1), np.float32)


def window_mean(maps: Float[np.ndarray, "h w *C"], reach: int) -> Float[np.ndarray, "h w *C"]:
    """Applies a box filter that extends `reach` pixels to each side."""
    return np.asarray(cv2.blur(maps, (2 * reach + 1, 2 * reach + 1)))
