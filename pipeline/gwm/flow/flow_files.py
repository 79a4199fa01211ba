"""Reads and writes the flow formats of other tools: Middlebury's .flo and KITTI's 16-bit PNG.

Precomputed flow uses the layout of the paper's code: a folder per gap, in it a folder per video, and in that a file for
each frame that has a frame `gap` later, named after the first of the two: Flows_gap1/blackswan/00003.flo.
"""

import struct
from collections.abc import Mapping, Sequence
from pathlib import PurePosixPath

import cv2
import numpy as np
import numpy.typing as npt

from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits, EstimateFlowConfig
from gwm.formats.flow_record import FLOW_SCALE, encode_flow
from gwm.formats.names import video_folder
from gwm.inputs.files import present
from gwm.inputs.sandbox import sandboxed
from gwm.io import storage
from gwm.resume.units import Clip
from gwm_model.images import encode_pixels

FlowPx = npt.NDArray[np.float32]
"""A flow field [2, H, W] in pixels: dx to the right, dy down; NaN where it is unknown."""

FLO_HEADER = struct.Struct("<fii")
FLO_MAGIC = 202021.25
FLO_UNKNOWN_PX = 1e9
"""In a .flo file, a component larger than this marks the pixel's flow as unknown."""
KITTI_ZERO = 2**15
"""The value that stands for no motion in a KITTI PNG."""
SUFFIXES = (".flo", ".png")
"""The suffixes of flow files, the preferred one first."""


def encode_flo(flow: FlowPx) -> bytes:
    """Encodes flow as Middlebury's .flo: magic number, width and height, then each pixel's dx and dy in float32."""
    height_px, width_px = flow.shape[1:]
    pixels = np.where(np.isfinite(flow), flow, 2 * FLO_UNKNOWN_PX).transpose(1, 2, 0)
    return FLO_HEADER.pack(FLO_MAGIC, width_px, height_px) + pixels.astype("<f4").tobytes()


def decode_flo(encoded: bytes) -> FlowPx:
    """Decodes a .flo file. Raises ValueError if it is not valid."""
    if len(encoded) < FLO_HEADER.size:
        raise ValueError("it is too short")
    magic, width_px, height_px = FLO_HEADER.unpack_from(encoded)
    if magic != FLO_MAGIC or min(width_px, height_px) < 1:
        raise ValueError("its header is wrong")
    if len(encoded) != FLO_HEADER.size + 8 * width_px * height_px:
        raise ValueError(f"it does not have the {width_px} x {height_px} pixels that its header states")
    pixels = np.frombuffer(encoded, "<f4", offset=FLO_HEADER.size).reshape(height_px, width_px, 2)
    flow = pixels.transpose(2, 0, 1).astype(np.float32)
    return np.where(np.abs(flow) > FLO_UNKNOWN_PX, np.float32(np.nan), flow)


def encode_kitti(flow: FlowPx) -> bytes:
    """Encodes flow as KITTI's 16-bit PNG: red and green are dx and dy in px * 64 + 2^15; blue is 1 where known.

    Exact for flow on the grid of 1/64 px, as in flow shards; components saturate at 511 px.
    """
    known = np.isfinite(flow).all(0)
    red, green = encode_flow(np.where(known, flow, 0)).astype(np.int32) + KITTI_ZERO
    return encode_pixels(".png", np.stack([red * known, green * known, known], -1).astype(np.uint16))


def decode_kitti(encoded: bytes) -> FlowPx:
    """Decodes a KITTI flow PNG. Raises ValueError if it is not valid."""
    bgr = cv2.imdecode(np.frombuffer(encoded, np.uint8), cv2.IMREAD_UNCHANGED) if encoded else None
    if bgr is None or bgr.dtype != np.uint16 or bgr.ndim != 3 or bgr.shape[2] != 3:
        raise ValueError("it is not a PNG with three channels of 16 bits")
    red_and_green = bgr[..., 2:0:-1].transpose(2, 0, 1)
    flow = (red_and_green.astype(np.float32) - KITTI_ZERO) / FLOW_SCALE
    known = bgr[..., 0] > 0
    return np.where(known, flow, np.float32(np.nan))


def read_flow_file(url: str) -> FlowPx:
    """Reads the flow in a .flo or .png file. Raises UnitError if the file is missing or unreadable."""
    with present(url):
        encoded = storage.read_bytes(url)
    try:
        return decode_flo(encoded) if url.endswith(".flo") else decode_kitti(encoded)
    except (ValueError, cv2.error) as error:
        raise UnitError(f"{url} is not a flow file that can be read: {error}") from error


class FlowFiles:
    """Reads precomputed flow from files, as a replacement for a flow estimator."""

    weights_sha256: str | None = None
    precision = "float32"

    def __init__(self, config: EstimateFlowConfig, limits: DecodeLimits) -> None:
        self._folders = {gap: str(config.files).replace("{gap}", str(gap)) for gap in config.gaps}
        self._limits = limits
        for folder in self._folders.values():
            if not storage.is_folder(folder):
                raise GwmError(f"estimate_flow.files: there is no folder {folder}.")

    def __call__(self, clip: Clip, exists: Mapping[int, npt.NDArray[np.bool_]]) -> dict[int, FlowPx]:
        """Returns the flow [N, 2, h, w] of a clip's frames for each gap, at the files' size; 0 where not `exists`.

        Raises UnitError if a file is missing, broken, not of the others' size, or not dense.
        """
        return {gap: self._read_gap(clip, gap, wanted) for gap, wanted in exists.items()}

    def _read_gap(self, clip: Clip, gap: int, wanted: npt.NDArray[np.bool_]) -> FlowPx:
        """Reads the flow of a clip's `wanted` frames for one gap; the other frames get zeros."""
        folder = storage.join(self._folders[gap], video_folder(clip.source))
        with present(folder):
            files = {PurePosixPath(url).name: url for url in storage.list_folder(folder)}
        flows: list[FlowPx | None] = []
        for stem, is_wanted in zip(_frame_stems(clip), wanted, strict=True):
            if is_wanted:
                flows.append(self._read_dense(_find_flow_file(stem, files, folder)))
            else:
                flows.append(None)
        shapes = {flow.shape for flow in flows if flow is not None}
        if len(shapes) > 1:
            raise UnitError(f"{folder} has flow files of different sizes")
        shape = shapes.pop() if shapes else (2, clip.height_px, clip.width_px)
        return np.stack([np.zeros(shape, np.float32) if flow is None else flow for flow in flows])

    def _read_dense(self, url: str) -> FlowPx:
        """Reads a flow file in the sandbox. Raises UnitError unless every pixel has flow."""
        flow: FlowPx = sandboxed(self._limits, read_flow_file, url)
        if not np.isfinite(flow).all():
            raise UnitError(f"{url} has pixels without flow")
        return flow


def _frame_stems(clip: Clip) -> Sequence[str]:
    """Returns the flow file stem of each of a clip's frames: the image's own stem, or the frame's number."""
    if clip.files.kind == "files":
        return [PurePosixPath(url).stem for url in clip.files.urls[clip.own]]
    return [f"{number:05d}" for number in clip.frame_index[clip.own]]


def _find_flow_file(stem: str, files: Mapping[str, str], folder: str) -> str:
    """Returns the URL of a frame's flow file, given the folder's URLs by name. Raises UnitError if it has none."""
    for suffix in SUFFIXES:
        if stem + suffix in files:
            return files[stem + suffix]
    raise UnitError(f"there is no {storage.join(folder, stem)}.flo or .png")
