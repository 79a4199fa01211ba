"""Refuses a job whose PNGs or videos, which are named after its inputs, would have the names of a user's files."""

import re
from collections.abc import Iterator

from gwm.config import SegmentConfig
from gwm.engine.job import Job
from gwm.engine.progress import read_progress
from gwm.formats import ownership
from gwm.formats.names import CUTOUTS, file_url, owner, video_url
from gwm.formats.record import Naming, read_record
from gwm.inputs.kinds import Source
from gwm.io import storage
from gwm.resume.to_do import MOST_KEPT, JobInputs

SUFFIXES = (".png", ".mp4", ".mov")
PROGRESS = re.compile(r"progress(-\d+-of-\d+)?\.json")


def check_files_of_inputs(job: Job[SegmentConfig], inputs: JobInputs) -> None:
    """Raises InTheWayError if a user's file has the name of a mask, overlay or cut-out that the job would write.

    It leaves out two cases, in which such a file is kept and named when the job reaches it: a very large output, and
    the PNGs of an interrupted run, which look like a user's until their masks are computed again.
    """
    output = job.output.url
    folders = {output: ".mp4"} if job.config.write_files else {}
    if job.config.cutouts:
        folders[storage.join(output, CUTOUTS)] = ".mov"
    if not folders or len(finished := inputs.manifest()) > MOST_KEPT:
        return
    existing = {url for url in storage.list_files(output) if url.lower().endswith(SUFFIXES)}
    if not existing:
        return
    record = read_record(output)
    naming = record.naming if record else job.config.names or "full"
    has_ended = _have_all_runs_ended(output)
    for source in inputs:
        is_new = has_ended and not finished.knows(source.name)
        for url in _existing_files_of(source, folders, naming, existing):
            if record is None or url == source.url:
                raise ownership.InTheWayError(url)
            if not url.endswith(".png"):
                ownership.check_replaceable(url)
            elif is_new and not owner(url):  # with names=stem, it may be the mask of another image
                raise ownership.InTheWayError(url)


def _have_all_runs_ended(output: str) -> bool:
    """Whether an output's progress files show that the last run, and that of each part, has finished."""
    names = (storage.relative(url, output) for url in storage.list_folder(output))
    states = {read_progress(output, name).get("state") for name in names if PROGRESS.fullmatch(name)}
    return states == {"finished"}


def _existing_files_of(
    source: Source, folders: dict[str, str], naming: Naming, existing: set[str]
) -> Iterator[str]:
    """Yields the existing files that have the name of an input's results. `folders` have their suffix of videos."""
    for folder, video_suffix in folders.items():
        if source.kind == "archive":
            prefix = f"{storage.join(folder, source.name)}/"
            yield from (url for url in existing if url.startswith(prefix))
        elif source.kind == "image":
            yield from existing & {file_url(source.name, folder, ".png", naming)}
        else:
            yield from existing & {video_url(source, folder, naming, video_suffix)}
