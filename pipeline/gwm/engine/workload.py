"""Estimates how much work a job has left, which decides whether starting Ray is worth its time."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from itertools import islice

import joblib

from gwm.common.errors import GwmError
from gwm.common.torch_setup import has_driver
from gwm.config import PrepareConfig, SegmentConfig
from gwm.engine.job import Job
from gwm.formats.dataset import Dataset
from gwm.inputs.kinds import Source
from gwm.io import storage
from gwm.resume.to_do import MOST_KEPT, USUAL_PHOTOGRAPH_BYTES, JobInputs
from gwm.resume.units import Input, Outcome

FEW_PHOTOGRAPHS = 512
"""Up to this many images, one process on all cores finishes before Ray's workers, which take 20 s to start."""
FEW_VIDEO_BYTES = 8 * 2**20
"""Up to this total size of videos (clips of some seconds), one process is faster than Ray. Without a GPU, the limit
is multiplied by FEW_CORES / cores: on few cores, one process keeps them nearly as busy as Ray does."""
FEW_CORES = 8
FEWEST_CORES_FOR_VIDEOS = 3
"""With fewer cores and no GPU, Ray never pays off for videos: on two cores, it has 3/4 of the speed of one process."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """A rough size of a job's remaining work, which decides whether it runs on Ray or in the command's own process."""

    is_small: Callable[[], bool] = lambda: False
    """Whether one process would finish before Ray's workers. It may list inputs, so it is not called on a cluster."""
    training_workers: int = 0
    is_small_but_for_videos: Callable[[], bool] = lambda: False
    """Whether the workload would be small if its videos were short."""

    def suits_one_process(self) -> bool:
        """Whether this machine would finish the job sooner in a single process than on Ray's workers."""
        has_few_cores = joblib.cpu_count() < FEWEST_CORES_FOR_VIDEOS and not has_driver()
        return self.is_small() or (has_few_cores and self.is_small_but_for_videos())

    @staticmethod
    def of(sources: Iterable[Source]) -> "Workload":
        """Returns a `Workload` that tells whether these images and videos are few enough to process without Ray."""
        return Workload(
            is_small=cache(lambda: are_few(sources)),
            is_small_but_for_videos=cache(lambda: _are_few_but_for_videos(sources)),
        )

    @staticmethod
    def of_images(count: int) -> "Workload":
        """Returns a `Workload` that tells whether `count` images or frames are few enough to process without Ray."""
        return Workload(is_small=lambda: count <= FEW_PHOTOGRAPHS)

    @staticmethod
    def of_frames(count: int) -> "Workload":
        """Returns the same for the frames of videos, which few cores process sooner without Ray, however many."""
        return replace(Workload.of_images(count), is_small_but_for_videos=lambda: True)

    @staticmethod
    def left_of(job: Job[PrepareConfig] | Job[SegmentConfig], inputs: JobInputs) -> "Workload":
        """Returns a `Workload` (is Ray worth starting?) for the inputs that have no results in the output yet.

        The first part of a job runs where the whole job would, because a dry run plans the rest from its speed.
        """

        def is_left(test: Callable[[Iterable[Source]], bool]) -> bool:
            found = Dataset.found(job.output.url)
            known = inputs.manifest()
            if len(known) > MOST_KEPT:  # to list them twice would take longer than Ray does
                return False
            if job.part and not len(known) and any(True for _ in inputs):
                return test(inputs.of_all_parts())
            if found is None or not job.config.retry_quarantined:
                return test(_sources_of(inputs.to_do(found or job.output, known)))
            is_so = test(_sources_of(inputs.to_do(found, found.read_manifest(retry=True), retry=True)))
            inputs.forget_manifest(found)  # that one lacks the quarantine, which is still there
            return is_so

        return Workload(
            is_small=cache(lambda: is_left(are_few)),
            is_small_but_for_videos=cache(lambda: is_left(_are_few_but_for_videos)),
        )


def _sources_of(to_do: Iterable[Input | Outcome]) -> Iterator[Source]:
    return (source for each in to_do if isinstance(each, Input) for source in each.sources)


def are_few(sources: Iterable[Source]) -> bool:
    """Whether one process would finish these inputs sooner than Ray's workers."""
    photographs = num_bytes = 0
    most_bytes = FEW_VIDEO_BYTES * (1 if has_driver() else max(1, FEW_CORES // max(2, joblib.cpu_count())))
    for source in sources:
        if source.kind == "image":
            photographs += 1
        elif source.members.are_images_without(()):
            photographs += len(source.members)
        elif source.kind == "archive" and source.size_bytes is not None:
            photographs += 1 + source.size_bytes // USUAL_PHOTOGRAPH_BYTES
        elif source.size_bytes is not None:
            num_bytes += source.size_bytes
        elif storage.is_local(source.url) and not storage.is_folder(source.url):
            with suppress(GwmError):  # a missing file fails by itself, when its turn comes
                num_bytes += storage.size_bytes(source.url)
        else:
            return False
        if photographs > FEW_PHOTOGRAPHS or num_bytes > most_bytes:
            return False
    return True


def _are_few_but_for_videos(sources: Iterable[Source]) -> bool:
    first = [*islice(sources, FEW_PHOTOGRAPHS + 1)]
    others = (each for each in first if not _is_local_video(each))
    return len(first) <= FEW_PHOTOGRAPHS and are_few(others)


def _is_local_video(source: Source) -> bool:
    return source.kind in ("video", "frames") and storage.is_local(source.url)
