"""Chunks, the groups of images or video frames that are segmented together, with a type for each stage's result.

ImageChunk | VideoChunk  ->  LoadedChunk  ->  PredictedChunk  ->  MaskedChunk
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar, Protocol, TypeVar

from gwm.formats.masks import MaskRow
from gwm.formats.video_flow import VideoFlow
from gwm.inputs.kinds import Source
from gwm.masks.embeddings import Embeddings
from gwm.media.ffmpeg.clock import Clock
from gwm.media.ffmpeg.index import Look
from gwm.media.frames import FrameList
from gwm.media.images import Mask
from gwm.resume.units import Unit, WithData
from gwm.roi import RegionsOfInterest
from gwm_model.images import Downscaled, Image, InputSize, as_pixels
from gwm_model.postprocessing.carrying import FrameMotion

if TYPE_CHECKING:  # it imports torch
    from gwm_model.detector.interface import ModelOutput
    from gwm_model.inference.predictor import Predictor

T = TypeVar("T")


@dataclass(slots=True, kw_only=True)
class _BaseChunk(Unit):
    names: Sequence[str]
    """The names of the images, or the name of the video."""
    files: FrameList
    """Where the images are. For a video these are the frames of the chunk's whole window."""
    inputs: Sequence[Source] = ()
    """The chunk's input images or its video, with their keys and columns."""
    archive: str | None = None
    """The name of the archive that holds the inputs, if any."""


@dataclass(slots=True, kw_only=True)
class ImageChunk(_BaseChunk):
    """A group of still images that are segmented together, and whose masks are written to one Parquet file."""

    is_video: ClassVar[bool] = False
    as_stills: ClassVar[bool] = True
    stand_in: ClassVar[None] = None
    ahead: Sequence[str] = ()
    """URLs of the following chunks' images, to be prefetched; only set in the first of several consecutive chunks."""
    fetched: Mapping[str, bytes] = field(default_factory=dict)
    """The bytes of the images that the search of their archive has passed, by URL, until they are decoded."""


@dataclass(slots=True, kw_only=True)
class VideoChunk(_BaseChunk):
    """Consecutive video frames whose masks go into one Parquet file; a few such chunks are decoded as one window."""

    is_video: ClassVar[bool] = True
    video: str
    """Identifies the video's content, by its name and size."""
    frame_index: Sequence[int]
    """The numbers of the frames in the video."""
    height_px: int
    width_px: int
    start: int = 0
    """The position of the chunk's first frame among the video's selected frames."""
    window_start: int = 0
    """The position of the first frame of the chunk's decoding window among the video's selected frames."""
    chunk_images: int | None = None
    """Frames per chunk in this window; None uses the config's `chunk_images`."""
    pts_s: Sequence[float] = ()
    """The frames' presentation times in seconds; empty for a folder of frames."""
    clock: Clock | None = None
    look: Look | None = None
    """The video's display properties, which a player applies; None for a folder of frames."""
    is_continued: bool = False
    """Whether the worker that decodes this chunk also decodes the next one."""
    as_stills: bool = False
    """Whether each frame is segmented as a still image, so that the instance head finds its objects."""
    stand_in: "StandIn | None" = None
    """The network that segments the frames in place of the job's model, if they have one."""


Chunk = ImageChunk | VideoChunk


@dataclass(slots=True, kw_only=True)
class LoadedImages:
    """Decoded images of one unit of work; for video, also any shot numbers, sample frames of shots, and flow."""

    sizes_px: Sequence[tuple[int, int]]
    """Height and width of every image, after rotation by its EXIF orientation."""
    errors: Sequence[str]
    """Each image's error message, or an empty string if it is readable."""
    away: Sequence[int] = ()
    """The positions of the images whose files were not there."""
    pictures: Sequence[Downscaled] = ()
    """The readable images or frames, downscaled. Only stills for three or more tiles may be JPEGs."""
    for_alpha: Sequence[Image] = ()
    """With `write_alpha`, the still images at the size of their soft edges."""
    shots: Sequence[int] = ()
    """The index of each frame's shot; empty if the model needs no anchor frames."""
    anchors: Sequence[Image] = ()
    """Anchor frames: samples of each shot, from which the foreground regions are chosen."""
    anchor_shots: Sequence[int] = ()
    """The index of each anchor frame's shot."""
    flow: VideoFlow | None = None
    """The frames' optical flow, where masks are refined by it."""
    motion: FrameMotion | None = None
    """The motion of the readable frames, if the network sees only keyframes."""

    @property
    def frames(self) -> list[Image]:
        """The `pictures` as pixels."""
        return [*map(as_pixels, self.pictures)]

    def readable(self, values: Iterable[T]) -> list[T]:
        """Given one value per image, returns the values of the readable images."""
        return [value for value, error in zip(values, self.errors, strict=True) if not error]


@dataclass(slots=True)
class ChunkWithData(WithData):
    """Base class for a unit of work (a chunk of images or frames) with the data computed for it so far."""

    chunk: Chunk

    @property
    def work_unit(self) -> Unit:
        """The chunk of images or frames to which this data belongs; it is retried and saved as a whole."""
        return self.chunk


@dataclass(slots=True)
class LoadedChunk(ChunkWithData):
    """A unit of work (a chunk of images or video frames) after decoding, with its pixels."""

    loaded: LoadedImages
    outputs: "Sequence[ModelOutput] | None" = None
    """The network's outputs, if they were computed together with those of other chunks."""


@dataclass(slots=True)
class PredictedChunk(ChunkWithData):
    """A chunk of images after inference: the neural network's outputs, and the pixels that postprocessing needs."""

    loaded: LoadedImages
    outputs: "Sequence[ModelOutput]"
    """One for each readable image."""


@dataclass(slots=True)
class MaskedChunk(ChunkWithData):
    """A chunk of images after postprocessing: one mask record per image, ready to be written to Parquet."""

    masks: list[MaskRow]
    files: dict[str, bytes] = field(default_factory=dict)
    """Other files of the chunk, by URL. They are written before the shard."""
    embeddings: Sequence[Embeddings] = ()
    """With `write_embeddings`, the vectors of each of the `masks`."""


class StandIn(Protocol):
    """A small network that segments some frames of a video in place of the job's model. Equal ones are loaded once."""

    @property
    def keeps_frames(self) -> bool:
        """Whether `masks_of` needs the frames that the network has seen."""

    def input_px(self, model_inputs: InputSize, video_px: tuple[int, int]) -> tuple[int, int]:
        """Returns the size at which it sees the frames of a video, given the input size of the job's model."""

    def load(self) -> "Predictor":
        """Loads it onto the CPU. Raises GwmError if it is damaged."""

    def masks_of(self, predicted: PredictedChunk, roi: RegionsOfInterest) -> MaskedChunk | None:
        """Turns its outputs into masks; None leaves that to the job's postprocessing."""


class StandIns(Protocol):
    """The stand-ins that a command gives to a masks job."""

    @property
    def may_replace_model(self) -> bool:
        """Whether they may well segment all inputs, so that a worker loads the job's model only once it needs it."""

    def of_frames(self, name: str, keys: bytes, video_id: str, num_frames: int) -> Sequence[StandIn | None]:
        """Returns the stand-in of each selected frame of a video, or None for a frame that needs the job's model."""


def watched_regions(chunk: Chunk, loaded: LoadedImages, roi: RegionsOfInterest) -> list[Mask | None]:
    """Returns the region of interest of each readable image; None where that is the whole image."""
    names = list(chunk.names)
    if chunk.is_video:
        names *= len(loaded.errors)  # every frame has the video's name
    return list(map(roi.watched, loaded.readable(names), loaded.readable(loaded.sizes_px)))


def rows_of(chunk: Chunk, loaded: LoadedImages, columns: Iterable[Mapping[str, Any]]) -> list[MaskRow]:
    """Returns one Parquet row per image of a chunk: `columns` for a readable image, and the error for any other."""
    remaining_columns = iter(columns)
    rows = []
    for number, error in enumerate(loaded.errors):
        source = chunk.names[0] if chunk.is_video else chunk.names[number]
        frame_index = int(chunk.frame_index[number]) if isinstance(chunk, VideoChunk) else None
        values: Mapping[str, Any] = {"error": error} if error else next(remaining_columns)
        rows.append(MaskRow(source=source, frame_index=frame_index, **values))
    return rows
