"""Refuses a job whose PNGs or videos, which are named after its inputs, would have the names of a user's files."""

from bisect import bisect_left
from collections.abc import Iterator
from functools import partial

from gwm.config import SegmentConfig
from gwm.engine.job import Job
from gwm.formats import ownership
from gwm.formats.names import CUTOUTS, file_url, is_own_png, video_url
from gwm.formats.ownership.files import is_own
from gwm.formats.plain_names import PlainNames, plain_names
from gwm.formats.record import Naming, read_record
from gwm.inputs.kinds import Source
from gwm.io import storage
from gwm.resume.to_do import MOST_KEPT, JobInputs

SUFFIXES = (".png", ".mp4", ".mov")
"""The suffixes of the files that are named after inputs."""


def check_files_of_inputs(job: Job[SegmentConfig], inputs: JobInputs) -> None:
    """Raises InTheWayError if a user's file has the name of a mask, overlay or cut-out that the job would write.

    In a very large output, such a file is left until the job reaches it, and is then kept and named. The files of
    finished inputs are not read.
    """
    output = job.output.url
    folders = _result_folders(job)
    if not folders:
        return
    finished = inputs.manifest()
    if len(finished) > MOST_KEPT:
        return
    existing = sorted(url for url in storage.list_files(output) if url.lower().endswith(SUFFIXES))
    if not existing:
        return
    record = read_record(output)
    naming = record.naming if record else (job.config.names or "full")
    names = plain_names(inputs.output) if inputs.output else PlainNames()
    for source in inputs:
        for url in _existing_files_of(source, names.path_of(source.name), folders, naming, existing):
            if record is None or url == source.url:
                raise ownership.InTheWayError(url)
            if not finished.knows(source.name) and not _may_be_from_earlier_run(output, url):
                raise ownership.InTheWayError(url)


def _result_folders(job: Job[SegmentConfig]) -> dict[str, str]:
    """Maps each folder in which the job names files after its inputs to the suffix of the videos there."""
    folders = {}
    if job.config.write_files:
        folders[job.output.url] = ".mp4"
    if job.config.cutouts:
        folders[storage.join(job.output.url, CUTOUTS)] = ".mov"
    return folders


def _may_be_from_earlier_run(output: str, url: str) -> bool:
    """Returns whether an interrupted run of this output may have written a PNG or a video."""
    if url.endswith(".png"):
        return is_own(url, partial(is_own_png, output))
    return ownership.owns(output, storage.relative(url, output))


def _existing_files_of(
    source: Source, path: str, folders: dict[str, str], naming: Naming, existing: list[str]
) -> Iterator[str]:
    """Yields those of the sorted `existing` URLs that have the name of an input's results.

    These are named after `path`. `folders` maps each folder of results to the suffix of its videos.
    """
    for folder, video_suffix in folders.items():
        if source.kind == "archive":
            yield from _beginning_with(f"{storage.join(folder, path)}/", existing)
            continue
        if source.kind == "image":
            url = file_url(path, folder, ".png", naming)
        else:
            url = video_url(source, folder, naming, video_suffix, path=path)
        if next(_beginning_with(url, existing), None) == url:
            yield url


def _beginning_with(prefix: str, urls: list[str]) -> Iterator[str]:
    """Yields the sorted URLs that begin with a prefix, without looking at the others."""
    index = bisect_left(urls, prefix)
    while index < len(urls) and urls[index].startswith(prefix):
        yield urls[index]
        index += 1
