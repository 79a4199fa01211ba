"""Reads and writes the flow formats of other tools: Middlebury's .flo and KITTI's 16-bit PNG.

Precomputed flow uses the layout of the paper's code: a folder per gap, in it a folder per video, and in that a file for
each frame that has a frame `gap` later, named after the frame at which the flow starts:
Flows_gap1/blackswan/00003.flo.
"""

import struct
from collections.abc import Mapping, Sequence
from itertools import compress
from pathlib import PurePosixPath

import cv2
import numpy as np
import numpy.typing as npt

from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits, EstimateFlowConfig
from gwm.flow.fit import likely_mistake
from gwm.formats.flow_folders import ExportedFlow, flow_folders
from gwm.formats.flow_record import FLOW_SCALE, encode_flow
from gwm.inputs.files import present
from gwm.inputs.frame_names import NUMBER
from gwm.inputs.sandbox import sandboxed
from gwm.io import storage
from gwm.resume.units import Clip
from gwm_model.images import encode_pixels

FlowPx = npt.NDArray[np.float32]
"""A flow field [2, H, W] in pixels: dx to the right, dy down; NaN where it is unknown."""
HasFlow = Mapping[int, npt.NDArray[np.bool_]]
"""For each gap, whether each of a clip's own frames has flow."""

FLO_HEADER = struct.Struct("<fii")
FLO_MAGIC = 202021.25
FLO_UNKNOWN_PX = 1e9
"""In a .flo file, a component larger than this marks the pixel's flow as unknown."""
KITTI_ZERO = 2**15
"""The value that stands for no motion in a KITTI PNG."""
SUFFIXES = (".flo", ".png")
"""The suffixes of flow files, the preferred one first."""
MOST_UNKNOWN = 0.2
"""The largest share of a file's pixels that may lack flow, as occluded ones often do."""
NAMING = "a flow file has the name of the frame at which its flow starts, and a video's frames count from 0"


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


def read_dense_flow(url: str) -> FlowPx:
    """Reads a flow file, and fills in pixels without flow from the nearest others. Raises UnitError for many."""
    flow = read_flow_file(url)
    is_unknown = ~np.isfinite(flow).all(0)
    if not is_unknown.any():
        return flow
    if (share := is_unknown.mean()) > MOST_UNKNOWN:
        raise UnitError(
            f"{url} has pixels without flow, {share:.0%} of all, and gwm fills in at most {MOST_UNKNOWN:.0%}: training "
            "needs dense flow, not sparse flow"
        )
    _, nearest = cv2.distanceTransformWithLabels(
        is_unknown.astype(np.uint8), cv2.DIST_L2, cv2.DIST_MASK_5, labelType=cv2.DIST_LABEL_PIXEL
    )
    known = flow[:, ~is_unknown]  # in the order of their labels, which count from 1
    return np.asarray(known[:, np.asarray(nearest, np.intp) - 1], np.float32)


def files_by_stem(folder: str) -> dict[str, str]:
    """Lists the URLs of a video's flow files by their names without the suffix."""
    with present(folder):
        paths = {url: PurePosixPath(url) for url in storage.list_folder(folder)}
    return {
        path.stem: url for suffix in SUFFIXES[::-1] for url, path in paths.items() if path.suffix == suffix
    }


def frame_stems(urls: Sequence[str], numbers: Sequence[int]) -> list[str]:
    """Returns what the flow files of frames are named: as their images at `urls`, or without those by their numbers."""
    return [PurePosixPath(url).stem for url in urls] or [f"{number:05d}" for number in numbers]


class FlowFiles:
    """Reads precomputed flow from files, as a replacement for a flow estimator."""

    weights_sha256: str | None = None
    precision = "float32"

    def __init__(self, config: EstimateFlowConfig, limits: DecodeLimits) -> None:
        self._config = config
        self._limits = limits
        for folder in flow_folders(config).values():
            if not storage.is_folder(folder):
                raise GwmError(f"estimate_flow.files: there is no folder {folder}.")
        self._exported = ExportedFlow(config)

    def frames_with_flow(self, clip: Clip, has_target: HasFlow) -> HasFlow:
        """Marks the frames that get flow: those with a target, but in an export of gwm those that it has a file for."""
        if not self._exported.has_video(clip.source):
            return has_target
        stems, has_flow = _stems_of(clip)[clip.own], {}
        for gap, folder in flow_folders(self._config, clip.source).items():
            was_exported = np.isin(stems, list(self._exported.stems(clip.source, gap)))
            has_file = np.isin(stems, list(files_by_stem(folder)))
            has_flow[gap] = was_exported | (has_target[gap] & has_file)
        return has_flow

    def __call__(self, clip: Clip, exists: HasFlow) -> dict[int, FlowPx]:
        """Returns the flow [N, 2, h, w] of a clip's frames for each gap, at the files' size; 0 where not `exists`.

        Raises UnitError if a file is missing, broken, not of the others' size or sparse, or if the files do not fit
        their frames.
        """
        folders = flow_folders(self._config, clip.source)
        flows = {gap: self._read_gap(clip, folders[gap], wanted) for gap, wanted in exists.items()}
        for gap, by_place in flows.items():
            self._check_fit(clip, gap, by_place, folders[gap])
        return {gap: _stacked(clip, flows.pop(gap)) for gap in exists}

    def _read_gap(self, clip: Clip, folder: str, wanted: npt.NDArray[np.bool_]) -> dict[int, FlowPx]:
        """Reads the flow of a clip's `wanted` frames from one folder, by their indices among all its frames."""
        files, stems = files_by_stem(folder), _stems_of(clip)
        places = list(compress(clip.own_places, wanted))
        if missing := [stems[place] for place in places if stems[place] not in files]:
            hint = f" ({NAMING})" if files else ""
            raise UnitError(f"there is no {storage.join(folder, missing[0])}.flo or .png{hint}")
        flows = {place: sandboxed(self._limits, read_dense_flow, files[stems[place]]) for place in places}
        if len({flow.shape for flow in flows.values()}) > 1:
            raise UnitError(f"{folder} has flow files of different sizes")
        return flows

    def _check_fit(self, clip: Clip, gap: int, flows: Mapping[int, FlowPx], folder: str) -> None:
        """Raises UnitError if a folder's flows, by the indices of their frames, do not fit the clip's frames."""
        if clip.frames is None:
            return
        if self._exported.has_video(clip.source):
            stems = _stems_of(clip)
            flows = {place: flow for place, flow in flows.items() if _has_target_by_name(stems, place, gap)}
        mistake = likely_mistake(clip.frames, flows, gap, (clip.source_height_px, clip.source_width_px))
        if mistake is not None:
            raise UnitError(f"the flow files in {folder} do not fit their frames: probably {mistake}")


def _stacked(clip: Clip, flows: Mapping[int, FlowPx]) -> FlowPx:
    """Stacks the flow of a clip's own frames, with zeros for those that have none."""
    shape = next((flow.shape for flow in flows.values()), (2, clip.height_px, clip.width_px))
    no_flow = np.zeros(shape, np.float32)
    return np.stack([flows.get(place, no_flow) for place in clip.own_places])


def _stems_of(clip: Clip) -> list[str]:
    """Returns the stems of the flow files of all frames that a clip lists."""
    return frame_stems(clip.files.urls if clip.files.kind == "files" else (), clip.frame_index)


def _has_target_by_name(stems: Sequence[str], place: int, gap: int) -> bool:
    """Whether a frame and the one `gap` places later have numbers in their names that differ by `gap` too."""
    if not 0 <= place + gap < len(stems):
        return False
    first, second = (NUMBER.findall(stems[each])[-1:] for each in (place, place + gap))
    return bool(first and second) and int(second[0]) - int(first[0]) == gap
