"""Lists the videos among a job's inputs."""

from collections.abc import Iterator

from gwm.formats.dataset import Dataset
from gwm.formats.manifest import ShardEntry
from gwm.inputs.kinds import Member, Source
from gwm.inputs.layouts import FRAMES_SUFFIX
from gwm.io.listing import in_order
from gwm.resume.to_do import JobInputs


def videos_of(inputs: JobInputs, masks: Dataset) -> Iterator[Source]:
    """Yields the job's videos. Those in archives are found from their mask shards, so no archive is searched."""
    archives = {}
    for source in inputs if inputs.kinds != {"image"} else ():
        if source.kind == "archive":
            archives[source.name] = source.url
        elif source.kind != "image":
            yield source
    shards = {entry.source: entry for entry in masks.table() if entry.is_video} if archives else {}

    def member(entry: ShardEntry) -> Source:
        archive = entry.input_name
        position = masks.read_shard(entry.unit, ["position"])["position"][0].as_py() or 0
        url = Member(archives[archive], position, entry.source[len(archive) + 1 :]).url
        return Source(
            url=url, name=entry.source, kind="frames" if entry.source.endswith(FRAMES_SUFFIX) else "video"
        )

    yield from in_order(member, (entry for entry in shards.values() if entry.input_name in archives))
