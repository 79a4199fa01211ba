"""Lists the videos among a job's inputs."""

from collections.abc import Iterator

from gwm.formats.dataset import Dataset
from gwm.formats.manifest import ShardEntry
from gwm.inputs.kinds import Kind, Member, Source
from gwm.inputs.layouts import FRAMES_SUFFIX
from gwm.inputs.still_images import StillImages
from gwm.io.listing import in_order
from gwm.resume.to_do import JobInputs


def videos_of(inputs: JobInputs, masks: Dataset) -> Iterator[Source]:
    """Yields the job's videos. Those in archives are found from their mask shards, so no archive is searched."""
    if inputs.kinds == {"image"}:
        return
    archive_urls = {}
    for source in inputs.found():
        if isinstance(source, StillImages):
            continue
        if source.kind == "archive":
            archive_urls[source.name] = source.url
        elif source.kind != "image":
            yield source
    if not archive_urls:
        return
    shard_by_video = {entry.source: entry for entry in masks.table() if entry.is_video}
    archived = (entry for entry in shard_by_video.values() if entry.input_name in archive_urls)
    yield from in_order(lambda entry: _archived_video(masks, entry, archive_urls[entry.input_name]), archived)


def _archived_video(masks: Dataset, entry: ShardEntry, archive_url: str) -> Source:
    """Returns the video in an archive that a shard was made from. The shard holds its position in the archive."""
    if entry.source == entry.input_name:  # a TIFF whose stage positions were begun as one video
        return Source(url=archive_url, name=entry.source, kind="video")
    positions = masks.read_shard(entry.unit, ["position"])["position"]
    path_in_archive = entry.source[len(entry.input_name) + 1 :]
    member = Member(archive_url, positions[0].as_py() or 0, path_in_archive)
    kind: Kind = "frames" if entry.source.endswith(FRAMES_SUFFIX) else "video"
    return Source(url=member.url, name=entry.source, kind=kind)
