"""Writes a copy of each video with its masks drawn over it, an overlay, after `gwm segment` has made all masks."""

from collections import Counter
from collections.abc import Iterable
from typing import Any

from gwm.common.console import Progress, say
from gwm.engine.job_run import JobRun
from gwm.extras.render.write_overlay import (
    IN_QUARANTINE,
    DrawParts,
    Overlay,
    PlanParts,
    WriteOverlay,
    small_mark,
)
from gwm.formats import ownership
from gwm.formats.names import CUTOUTS, cutout_url, delete_video, overlay_url
from gwm.formats.side_files import SideFiles
from gwm.inputs.kinds import Source
from gwm.io import storage
from gwm.io.listing import in_order
from gwm.media.runs import RUN_FRAMES
from gwm.resume.to_do import JobInputs
from gwm.resume.videos import videos_of

MAX_FRAMES = 2 * 60 * 60 * 25
"""Overlays of more frames in total, about two hours, are drawn only on request, because they take gigabytes."""


def write_overlays(
    run: JobRun, inputs: JobInputs, *, is_asked: bool, cut_out: bool = False
) -> dict[str, Any]:
    """Writes the missing overlays, and returns how many were `written`, were `skipped` and have `failed`.

    In the result, `quarantined` counts the failed ones that the job has already counted as failures, `look_at` is the
    path of the overlay or of their folder, and `reason` explains the first failure. A failure has no other consequence,
    and a rerun tries again.

    Unless `is_asked` says that the user asked for overlays, they are small, and none is drawn if they have more than
    MAX_FRAMES frames in total. With `cut_out`, it writes videos of the object on a transparent background instead.
    """
    job, url_of = run.job, cutout_url if cut_out else overlay_url
    videos: dict[str, Source] = {}  # by the URLs of their overlays
    reasons: list[str] = []
    outcomes: Counter[str] = Counter(written=0, skipped=0, failed=0)
    for url, source in in_order(lambda each: (url_of(each, job.output), each), videos_of(inputs, job.output)):
        if url in videos:
            reasons.append(f"{source.name}: the overlay of another video has its name")
            outcomes["failed"] += 1
        else:
            videos[url] = source
    side_files = SideFiles(job.output)
    if is_asked and not cut_out:
        marks = {
            url: (small_mark(job.output, each), side_files.of(each.name)) for url, each in videos.items()
        }
        small = {url: mark for url, (mark, own) in marks.items() if mark in own}
        for url in small:
            delete_video(job.output.url, url)
        ownership.delete_all(small.values(), ownership.proven)
    there = storage.existing(videos)
    missing = [source for url, source in videos.items() if url not in there]
    outcomes["skipped"] = len(videos) - len(missing)
    names = {video.name for video in missing}
    total = sum(entry.num_rows for entry in job.output.table() if entry.source in names) if missing else 0
    if not is_asked and total > MAX_FRAMES:
        say(f"gwm: {len(missing):,} videos have no overlay video; write_files=true renders them.")
        missing = []
    if missing and not cut_out:
        _draw_parts(run, missing, side_files, is_small=not is_asked)
    num_frames = 0
    for overlay in _drawn(run, missing, WriteOverlay(job, cut_out=cut_out, is_small=not is_asked), total):
        num_frames += overlay.num_frames
        run.progress.advance(0, frames_drawn=num_frames)
        outcomes[overlay.status] += 1
        outcomes.update(["quarantined"] * (overlay.reason == IN_QUARANTINE))
        for loss in overlay.losses:
            say(f"gwm: {overlay.source}: {loss}.")
        run.totals.seconds.update(overlay.seconds)
        reasons += [f"{overlay.source}: {overlay.reason}"] if overlay.reason else []
    SideFiles(job.output).remove_parts(source.name for source in videos.values())
    del outcomes["drawing"]  # this status only reports progress
    folder = storage.join(job.output.url, CUTOUTS) if cut_out else job.output.url
    look_at = next(iter(videos)) if len(videos) == 1 else folder
    return {
        **outcomes,
        **({"reason": reasons[0]} if reasons else {}),
        "look_at": look_at if storage.exists(look_at) else "",
    }


def _draw_parts(run: JobRun, videos: list[Source], side_files: SideFiles, *, is_small: bool) -> None:
    """Draws overlay parts on all workers or cores, for videos that lack more parts than one worker takes at once."""
    shards = Counter(entry.source for entry in run.job.output.table())
    few = RUN_FRAMES // run.job.config.chunk_images
    if long := [each for each in videos if shards[each.name] - len(side_files.parts_of(each.name)) > few]:
        with Progress("drawing", unit="chunks", total=sum(shards[each.name] for each in long)) as progress:
            for drawn in run.executor.run([PlanParts(run.job, is_small=is_small), DrawParts(run.job)], long):
                run.totals.seconds.update(drawn.seconds)
                run.progress.advance(0)
                progress.advance()


def _drawn(run: JobRun, videos: list[Source], stage: WriteOverlay, total: int) -> Iterable[Overlay]:
    """Runs the overlay stage on the videos with a progress bar, and yields its progress reports and outcomes."""
    if videos:
        with Progress("overlays", unit="frames", total=total) as progress:
            for overlay in run.executor.run([stage], videos):
                progress.advance(overlay.num_frames)
                yield overlay
