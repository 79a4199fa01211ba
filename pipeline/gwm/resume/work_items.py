"""Turns the inputs that need work into items for the workers."""

import math
from collections.abc import Iterator, Sequence

from gwm.config import PrepareConfig, SegmentConfig
from gwm.inputs.kinds import Source, is_web
from gwm.inputs.sources import say_repeated_keys
from gwm.inputs.still_images import StillImages, joined
from gwm.media.runs import WINDOW_CHUNKS
from gwm.resume.reconcile import Reconciler
from gwm.resume.units import Input

FETCHED_AHEAD = 512
"""How many web URLs one worker takes at a time, so that it waits for the slow ones concurrently."""


class WorkCollector:
    """Collects items of work: single videos and archives, and groups of images."""

    def __init__(
        self,
        config: PrepareConfig | SegmentConfig,
        reconciler: Reconciler,
        clips_allowed: dict[str, int] | None,
        *,
        checks_keys: bool,
    ) -> None:
        """With `checks_keys`, a masks job warns if its archives repeat each other's keys."""
        self._reconciler = reconciler
        self._clips_allowed = clips_allowed
        self._chunk_images = config.chunk_images if isinstance(config, SegmentConfig) else 1
        num_web_chunks = min(WINDOW_CHUNKS, max(1, FETCHED_AHEAD // self._chunk_images))
        self._web_group_size = num_web_chunks * self._chunk_images
        self._images: list[Sequence[Source]] = []
        """The pieces of the current group of images."""
        self._num_lacking = 0
        """How many more images that group takes."""
        self._key_check = (
            _RepeatedKeyCheck(config) if checks_keys and isinstance(config, SegmentConfig) else None
        )

    def add(self, batch: Sequence[Source]) -> Iterator[Input]:
        """Reconciles inputs with their earlier results, and yields each item of work as soon as it is complete."""
        if isinstance(batch, StillImages):
            yield from self._add_to_groups(self._reconciler.reconcile_stills(batch))
            return
        for source in self._reconciler.reconcile_unchanged_images(batch):
            recorded = self._reconciler.finished.as_recorded(source)
            if recorded.kind == "image":
                yield from self._add_to_groups([source] if self._reconciler.reconcile_image(recorded) else [])
                continue
            max_units = None if self._clips_allowed is None else self._clips_allowed.get(source.name, 0)
            work = self._reconciler.reconcile_video(recorded, max_units)
            if self._key_check and source.kind == "archive" and not source.members:
                self._key_check.add(source, is_new=work is not None and not work.begun)
            if work is not None:
                yield work

    @property
    def has_images(self) -> bool:
        """Whether some images wait for their group to fill."""
        return bool(self._images)

    def _add_to_groups(self, images: Sequence[Source]) -> Iterator[Input]:
        """Adds images to the current group and the following ones, and yields those that are full."""
        start = 0
        while start < len(images):
            if not self._images:
                self._num_lacking = self._web_group_size if is_web(images[start].url) else self._chunk_images
            piece = images[start : start + self._num_lacking]
            self._images.append(piece)
            self._num_lacking -= len(piece)
            start += len(piece)
            if not self._num_lacking:
                yield from self.take_images()

    def take_images(self) -> Iterator[Input]:
        """Yields the current group of images unless it is empty, and begins a new one."""
        if self._images:
            sources, self._images = joined(self._images), []
            yield Input(sources=sources, num_chunks=math.ceil(len(sources) / self._chunk_images))


class _RepeatedKeyCheck:
    """Compares the keys of a run's first new archive with those of its neighbour, since masks are joined by key."""

    def __init__(self, config: SegmentConfig) -> None:
        self._limits = config.decode
        self._is_done = False
        self._previous: Source | None = None
        self._is_previous_new = False

    def add(self, archive: Source, *, is_new: bool) -> None:
        """Takes the listing's next archive. For the first two neighbours with a new one, it warns of shared keys."""
        if self._is_done:
            return
        if self._previous is not None and (is_new or self._is_previous_new):
            say_repeated_keys(self._previous, archive, self._limits)
            self._is_done = True
        self._previous = archive
        self._is_previous_new = is_new
