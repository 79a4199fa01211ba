"""Reads flow datasets for training: a frame index, a deterministic order, and random access to single frames."""

import json
import logging
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from io import BytesIO
from itertools import chain, count, islice
from operator import itemgetter
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.parquet as pq

from gwm.common.console import say, say_once
from gwm.common.errors import GwmError, parsing
from gwm.formats import ownership
from gwm.formats.dataset import Dataset, kind_of
from gwm.formats.flow_record import (
    NEARBY,
    ContextFrame,
    decode_flow,
    flow_column,
    has_flow_column,
    resize_flow,
    stored_integers,
)
from gwm.formats.manifest import ShardEntry, content_digest
from gwm.formats.model_folder import has_model
from gwm.formats.record import FILE, read_record
from gwm.formats.shard_index import ShardIndex, as_names
from gwm.inputs.pattern_roots import folders_and_patterns
from gwm.inputs.patterns import matcher
from gwm.io import config_paths, storage
from gwm_model.images import decode_image, resize_image

SHUFFLE_SHARDS = 256
"""The number of shards whose frames are shuffled together: enough for randomness, few enough to cache footers."""
KNOWN_SHARDS = 512
"""The number of Parquet footers that a reader caches."""

FLOW_FILE = "flow.json"
"""The file in a training's output with a digest of the flow shards that it started with."""
UNITS_FILE = "flow-units.txt"
"""The file in a training's output that lists the flow shards that it started with, one per line."""
MIN_STEPS, MAX_STEPS = 800, 20_000
"""Bounds of the default step count. Small datasets need the minimum; above the paper's 20,000, nothing was measured."""
MIN_RESIDUAL_STEPS = 300
"""The lower minimum step count for the default head, which starts from the built-in model."""
STEP_FRAMES = 8
"""The batch size for which these numbers of steps were chosen."""


Size = tuple[int, int]
"""A height and a width in pixels."""


def check_size(size: Size | None) -> None:
    """Raises GwmError unless a reader's `size` is None, or a height and a width."""
    is_pair = isinstance(size, Sequence) and len(size) == 2
    if size is not None and not (
        is_pair and all(isinstance(side, int | np.integer) and side > 0 for side in size)
    ):
        raise GwmError(f"size must be a height and a width in pixels, such as (240, 424), not {size}.")


def steps_for(num_frames: int, *, is_residual: bool = False, batch_size: int = STEP_FRAMES) -> int:
    """Returns the default number of training steps: one per frame within fixed bounds, and fewer for larger batches.

    The minimum holds for any batch size, because it is the number of updates that the heads need to converge.
    """
    num_steps = math.ceil(min(num_frames, MAX_STEPS) * STEP_FRAMES / batch_size)
    return max(MIN_RESIDUAL_STEPS if is_residual else MIN_STEPS, num_steps)


def fraction_read(num_frames: int, num_steps: int, batch_size: int) -> float:
    """The fraction of a dataset's frames that training sees, at most."""
    return float(f"{min(1.0, num_steps * batch_size / max(1, num_frames)):.3g}")


class Frame(NamedTuple):
    """One decoded training frame: its RGB image, and its optical flow for each frame gap."""

    image: npt.NDArray[np.uint8]
    """RGB [H, W, 3], at the stored size unless its reader has another."""
    flow: npt.NDArray[np.float32]
    """Flow [G, 2, H, W] in pixels, in the order of the dataset's frame gaps; zeros where there is none."""
    has_flow: npt.NDArray[np.bool_]
    """Whether flow exists for each frame gap, [G]."""
    video: str = ""
    frame_index: int = 0
    """The frame's number in its video."""


@dataclass(frozen=True, slots=True)
class FlowDataset:
    """The shards of a flow dataset, in a fixed order, and the frame gaps for which they hold flow."""

    shards: Sequence[ShardEntry]
    gaps: tuple[int, ...]
    dataset: Dataset
    """The underlying dataset, or the first one if several are joined."""
    by_prefix: Mapping[str, Dataset] = field(default_factory=dict)
    """If several datasets are joined: each dataset, by the prefix that is added to its source names."""
    recordings: Mapping[str, str] = field(default_factory=dict)
    """The recording's name for each video that shares it with another; see `training.split.with_recordings`."""
    index: ShardIndex = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        is_index = isinstance(self.shards, ShardIndex)
        object.__setattr__(self, "index", self.shards if is_index else ShardIndex.of(self.shards))

    @property
    def num_frames(self) -> int:
        """Frames in all shards."""
        return int(self.index.num_rows.sum(dtype=np.int64))

    @property
    def is_sampled(self) -> bool:
        """Whether any dataset holds sampled single frames with context frames, instead of consecutive frames."""
        return any(map(_is_sampled, self.datasets))

    def is_sampled_at(self, shard: int) -> bool:
        """Whether a shard holds sampled single frames, instead of a clip of consecutive frames."""
        return _is_sampled(self.origin(shard)[0] if self.by_prefix else self.dataset)

    @property
    def datasets(self) -> list[Dataset]:
        """Returns the flow output folders that the shards come from; training may join several."""
        return [*self.by_prefix.values()] or [self.dataset]

    def origin(self, shard: int) -> tuple[Dataset, str]:
        """The dataset that holds a shard, and the name of the shard's video there."""
        return self.origin_of(self.shards[shard].source)

    def origin_of(self, source: str) -> tuple[Dataset, str]:
        """The dataset that holds a video, and the video's name there."""
        prefix = max(filter(source.startswith, self.by_prefix), key=len, default="")
        return self.by_prefix.get(prefix, self.dataset), source.removeprefix(prefix)

    def of_shards(self, places: npt.NDArray[np.int64]) -> "FlowDataset":
        """Returns the subset with the shards at these ascending indices."""
        shards = ShardIndex.of(self.shards[place] for place in places.tolist())
        return replace(self, shards=shards, recordings={})

    def parts(self) -> Iterator["FlowDataset"]:
        """Yields the shards of each of the `datasets` that has any, as a flow dataset of its own."""
        origins = np.array([self.origin_of(name)[0].url for name in self.index.video_names], object)
        for dataset in self.datasets:
            if len(shards := self.index.where((origins == dataset.url)[self.index.videos])):
                yield FlowDataset(shards, self.gaps, dataset)

    def recording_ids(self) -> npt.NDArray[np.int64]:
        """Returns, by video ID, the lowest ID among the videos of the same recording."""
        first = dict[str, int]()
        names = (self.recordings.get(name, name) for name in self.index.video_names)
        return np.array([first.setdefault(name, video) for video, name in enumerate(names)], np.int64)

    def num_recordings(self) -> int:
        """Returns the number of videos, in which those of one recording count once."""
        return len(np.unique(self.recording_ids()[self.index.videos]))

    def of_videos(self, is_taken: npt.NDArray[np.bool_]) -> "FlowDataset":
        """Returns the subset with some videos. `is_taken` is indexed by the IDs in `index.videos`, which are kept."""
        return replace(self, shards=self.index.where(is_taken[self.index.videos]))

    def first_ids(self) -> npt.NDArray[np.int64]:
        """The id of each shard's first frame: ids number the frames of all shards in order."""
        first = np.cumsum(self.index.num_rows, dtype=np.int64)
        first -= self.index.num_rows
        return first

    def content_digest(self) -> str:
        """Returns a digest of the shards that does not depend on where they are stored."""
        return content_digest(self.shards)

    def sources(self, frame_ids: Sequence[int]) -> list[str]:
        """Returns the sorted, distinct names of the videos that these frames come from."""
        shards = np.searchsorted(self.first_ids(), frame_ids, side="right") - 1
        return sorted({self.shards[shard].source for shard in shards})

    def epoch(self, seed: int, epoch: int) -> Iterator[int]:
        """All frame ids, each once, in an order that depends on seed and epoch alone.

        Shards are shuffled, then the frames of every SHUFFLE_SHARDS of them, so that no list of all frames is needed.
        """
        generator = np.random.default_rng([seed, epoch])
        shards, first = generator.permutation(len(self.shards)), self.first_ids()
        for start in range(0, len(shards), SHUFFLE_SHARDS):
            window = shards[start : start + SHUFFLE_SHARDS]
            ids = np.concatenate([first[shard] + np.arange(self.index.num_rows[shard]) for shard in window])
            yield from generator.permutation(ids).tolist()

    def batches(
        self, seed: int, batch_size: int, first_step: int, *, by_video: bool = False
    ) -> Iterator[list[int]]:
        """Yields batches of frame IDs endlessly from `first_step` on. A batch may span two epochs.

        With `by_video` there are no epochs: each frame comes from a uniformly drawn video, whatever its length.
        """
        if by_video:
            yield from self._by_video(seed, batch_size, first_step)
        position = first_step * batch_size
        epoch, skipped = divmod(position, self.num_frames)
        stream = islice(chain.from_iterable(self.epoch(seed, each) for each in count(epoch)), skipped, None)
        while True:
            yield list(islice(stream, batch_size))

    def _by_video(self, seed: int, batch_size: int, first_step: int) -> Iterator[list[int]]:
        """Yields batches whose frames come from uniformly drawn videos, numbered in the order of their first shards."""
        index, first_ids = self.index, self.first_ids()
        videos = index.videos[np.sort(np.unique(index.videos, return_index=True)[1])]

        def draw(video: int, generator: np.random.Generator) -> int:
            shards = np.flatnonzero(index.videos == videos[video])
            stops = np.cumsum(index.num_rows[shards])
            frame = generator.choice(stops[-1])
            place = np.searchsorted(stops, frame, side="right")
            return int(first_ids[shards[place]] + index.num_rows[shards[place]] - stops[place] + frame)

        for step in count(first_step):
            generator = np.random.default_rng([seed, step])
            yield [draw(video, generator) for video in generator.integers(len(videos), size=batch_size)]


def open_flow_dataset(url: str, *, compact: bool = False) -> FlowDataset:
    """Opens a flow dataset, with its shards as a `ShardIndex` if `compact`. Raises GwmError if it has no shards."""
    dataset = Dataset.read(url, kind="flow")
    shards = dataset.index() if compact else tuple(dataset.entries())
    if not (gaps := dataset.record.flow_gaps):
        raise GwmError(f"The flow dataset {url} has a damaged dataset.json.")
    if not shards:
        raise GwmError(f"The flow dataset {url} is empty: run gwm prepare first.")
    return FlowDataset(shards, gaps, dataset)


def _is_sampled(dataset: Dataset) -> bool:
    return bool(dataset.record.number("decode.spread_frames"))


def open_training_flow(spec: str) -> FlowDataset:
    """Opens one flow dataset, or joins several that are given as a list [a,b], a glob or a parent folder."""
    urls = flow_dataset_urls(spec)
    flows = [open_flow_dataset(url, compact=True) for url in urls]
    if other := next((each for each in flows if each.gaps != flows[0].gaps), None):
        raise GwmError(
            f"{urls[0]} has flow for estimate_flow.gaps={[*flows[0].gaps]}, and {other.dataset.url} for "
            f"{[*other.gaps]}: one training needs the same gaps, so run gwm prepare again for one of them."
        )
    if len(flows) == 1:
        return flows[0]
    names = [url.rpartition("/")[2] for url in urls]
    prefixes = [f"{name}{f'-{n}' * (names.count(name) > 1)}/" for n, name in enumerate(names, 1)]
    by_prefix = dict(zip(prefixes, flows, strict=True))
    say_once(f"gwm: reading {len(flows)} flow datasets: {', '.join(urls)}.", logging.INFO)
    index = ShardIndex.joined({prefix: each.index for prefix, each in by_prefix.items()})
    return FlowDataset(
        index, flows[0].gaps, flows[0].dataset, {key: each.dataset for key, each in by_prefix.items()}
    )


def flow_dataset_urls(spec: str) -> list[str]:
    """Returns the URLs that a path, a list [a,b], a glob or a parent folder of flow datasets stands for."""
    urls = (url for place in config_paths.listed_places(spec) for url in _flow_datasets_in(place))
    return [*dict.fromkeys(urls)]


def _flow_datasets_in(place: str) -> list[str]:
    """Returns the flow datasets that a path or glob names, or else the path, so that opening it reports why."""
    if read_record(place) is not None:
        return [storage.absolute(place)]
    found = []
    for each, folder, pattern in folders_and_patterns(place):
        matches = matcher(f"{pattern}/{FILE}")
        records = (url for url in storage.list_files(folder) if url.endswith(f"/{FILE}"))
        folders = [url.rpartition("/")[0] for url in records if matches(storage.relative(url, folder))]
        flows = [url for url in folders if kind_of(url) == "flow" and not url.endswith("/work/flow")]
        found += flows or [each]
    return found


def flow_of_training(output: str, flow: FlowDataset) -> FlowDataset:
    """Records the shards with which training into `output` starts, unless a run has done so; returns those."""
    url = storage.join(output, UNITS_FILE)
    ownership.create_file(output, UNITS_FILE, _lines(flow.index.units()))
    own = _named_shards(flow, storage.read_bytes(url))
    refuse_other_flow(output, own)
    return own


def flow_as_begun(output: str, flow: FlowDataset) -> FlowDataset | None:
    """Returns the shards that training into `output` started with, or None if it has recorded none; writes nothing.

    Raises GwmError if one of them is gone or has changed, or if the training has finished without some of the flow.
    """
    if (recorded := storage.read_if_present(storage.join(output, FLOW_FILE))) is None:
        return None
    own = _named_shards(flow, storage.read_bytes(storage.join(output, UNITS_FILE)))
    _check_flow(output, own, recorded)
    if added := flow.num_frames - own.num_frames:
        cause = f"{added:,} frames were added to the flow after this training began"
        advice = f"train into another output with initial_model={output}"
        if has_model(output):
            raise GwmError(f"{cause}, and {output} is finished without them: {advice}.")
        say(f"gwm: {cause}, and are left out: to train on them too once it has finished, {advice}.")
    return own


def _named_shards(flow: FlowDataset, lines: bytes) -> FlowDataset:
    if lines == _lines(flow.index.units()):
        return flow
    return replace(flow, shards=flow.index.only(as_names(map(bytes.strip, BytesIO(lines)))))


def _lines(units: Iterator[str]) -> bytes:
    text = BytesIO()
    text.writelines(f"{unit}\n".encode() for unit in units)
    return text.getvalue()


def refuse_other_flow(output: str, flow: FlowDataset) -> None:
    """Records in `output` which shards training starts with. Raises GwmError if it was started with others."""
    url = storage.join(output, FLOW_FILE)
    now = {"digest": flow.content_digest(), "num_shards": len(flow.shards), "num_frames": flow.num_frames}
    if not ownership.create_file(output, FLOW_FILE, (json.dumps(now) + "\n").encode()):
        _check_flow(output, flow, storage.read_bytes(url))


def _check_flow(output: str, flow: FlowDataset, recorded: bytes) -> None:
    with parsing(storage.join(output, FLOW_FILE), "choose another output"):
        digest, num_shards, num_frames = itemgetter("digest", "num_shards", "num_frames")(
            json.loads(recorded)
        )
    if digest != flow.content_digest():
        raise GwmError(
            f"The flow in {', '.join(each.url for each in flow.datasets)} has changed since training into {output} "
            f"began ({num_shards} shards with {num_frames} frames then, of which some are replaced or gone): to train "
            "on the flow as it is now, choose another output."
        )


class FrameReader:
    """Reads single frames by ID, each with one byte-range request. It is thread-safe, and a dataset for PyTorch."""

    def __init__(self, flow: FlowDataset, *, size: Size | None = None):
        """With a `size`, all images and flow are resized to that height and width."""
        check_size(size)
        self.flow, self.size = flow, size
        self._num_frames = flow.num_frames
        self.first_ids = flow.first_ids()
        self.columns = [
            "frame_index",
            "image",
            *map(flow_column, flow.gaps),
            *map(has_flow_column, flow.gaps),
        ]
        self.footer = lru_cache(maxsize=KNOWN_SHARDS)(_footer)

    def __getstate__(self) -> dict[str, object]:
        """Leaves the cached footers out of a pickled reader, as for a DataLoader's worker."""
        return {name: value for name, value in vars(self).items() if name != "footer"}

    def __setstate__(self, state: dict[str, object]) -> None:
        vars(self).update(state, footer=lru_cache(maxsize=KNOWN_SHARDS)(_footer))

    def __len__(self) -> int:
        return self._num_frames

    def __getitem__(self, frame_id: int) -> Frame:
        return self.read(range(len(self))[frame_id])

    def shard_of(self, frame_id: int) -> int:
        """The number of the shard that holds a frame."""
        return int(np.searchsorted(self.first_ids, frame_id, side="right")) - 1

    def read(self, frame_id: int) -> Frame:
        """Reads and decodes the RGB image and the optical flow of the frame with this ID."""
        row = self._row(frame_id, self.columns)
        image, (flow, has_flow) = decode_image(row["image"][0].as_py()), flow_in(row, self.flow.gaps)
        if self.size is not None:
            image = resize_image(image, *self.size)
            flow = np.stack([resize_flow(of_gap, *self.size) for of_gap in flow])
        video = self.flow.shards[self.shard_of(frame_id)].source
        return Frame(image, flow, has_flow, video, row["frame_index"][0].as_py())

    def read_image(self, frame_id: int) -> tuple[npt.NDArray[np.uint8], int]:
        """Returns only a frame's image, and its index in its video."""
        row = self._row(frame_id, ["image", "frame_index"])
        return decode_image(row["image"][0].as_py()), row["frame_index"][0].as_py()

    def read_context(self, frame_id: int, column: str) -> list[ContextFrame]:
        """Returns JPEGs for estimating a frame's background: `NEARBY` frames, or `BACKGROUND` ones across its video."""
        row = frame_id if column == NEARBY else int(self.first_ids[self.shard_of(frame_id)])
        return [ContextFrame(**each) for each in self._row(row, [column])[column][0].as_py()]

    def source_size(self, frame_id: int) -> tuple[int, int]:
        """Height and width of the frame's video."""
        row = self._row(frame_id, ["source_height_px", "source_width_px"])
        return row["source_height_px"][0].as_py(), row["source_width_px"][0].as_py()

    def _row(self, frame_id: int, columns: Sequence[str]) -> pa.Table:
        shard = self.shard_of(frame_id)
        url = self.flow.origin(shard)[0].shard_url(self.flow.shards[shard].unit)
        number = int(frame_id - self.first_ids[shard])  # of the row, which is a row group
        footer = pq.read_metadata(BytesIO(self.footer(url)))
        group = footer.row_group(number)
        chunks = (group.column(place) for place in range(group.num_columns))
        wanted = [chunk for chunk in chunks if chunk.path_in_schema.partition(".")[0] in columns]
        start, stop = _start(wanted[0]), _start(wanted[-1]) + wanted[-1].total_compressed_size
        file = pq.ParquetFile(_ByteRange(storage.read_bytes(url, start, stop), start), metadata=footer)
        return file.read_row_group(number, columns=columns, use_threads=False)


def flow_in(row: pa.Table, gaps: Sequence[int]) -> tuple[npt.NDArray[np.float32], npt.NDArray[np.bool_]]:
    """Decodes a row's `Frame.flow` and `Frame.has_flow`."""
    flow = decode_flow(np.stack([stored_integers(row, gap)[0] for gap in gaps]))
    return flow, np.array([row[has_flow_column(gap)][0].as_py() for gap in gaps])


def _footer(url: str) -> bytes:
    """Returns a shard's Parquet footer as bytes, which take a tenth of the memory of the parsed footer."""
    footer = BytesIO()
    with storage.open_read(url) as source:
        pq.read_metadata(source).write_metadata_file(footer)
    return footer.getvalue()


def _start(column: pq.ColumnChunkMetaData) -> int:
    return int(column.dictionary_page_offset if column.has_dictionary_page else column.data_page_offset)


class _ByteRange(BytesIO):
    """A byte range of a file, starting at `start`, that is addressed by the whole file's offsets."""

    def __init__(self, data: bytes, start: int):
        super().__init__(data)
        self.start = start

    def seek(self, offset: int, whence: int = 0) -> int:
        return super().seek(offset if whence else offset - self.start, whence) + self.start

    def tell(self) -> int:
        return super().tell() + self.start
