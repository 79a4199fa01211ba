"""Finds the masks that an output has twice, because two simultaneous jobs cut the same inputs into other chunks."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence

from gwm.config import DecodeLimits
from gwm.formats.dataset import Dataset
from gwm.formats.input_index import Manifest
from gwm.formats.manifest import ShardEntry, name_hash
from gwm.inputs.tables import read_columns
from gwm.io.listing import in_order


def repeated_images(output: Dataset, manifest: Manifest) -> dict[str, set[str]]:
    """Returns the names of the loose images that a reader must leave out of each shard, by its unit ID."""
    hashes = defaultdict[str, set[int]](set)
    for hashed_name, results in manifest.repeats():
        of_image = [result for result in results if result.entry.is_done and not result.entry.video_units]
        of_image.sort(key=lambda result: result.has_error)
        for result in of_image:
            if result.entry.unit != of_image[0].entry.unit:
                hashes[result.entry.unit].add(hashed_name)

    def names_in(unit: str) -> set[str]:
        sources = read_columns(output.shard_url(unit), ["source"], DecodeLimits())["source"]
        return {name for name in sources if name_hash(name) in hashes[unit]}

    return dict(zip(hashes, in_order(names_in, hashes), strict=True))


def surplus_shards(output: Dataset, manifest: Manifest) -> Iterator[ShardEntry]:
    """Yields shards of videos and archives without which the output has all of their masks, each once."""
    if output.record.kind != "masks":  # flow is always cut into the same clips
        return
    for _, results in manifest.repeats():
        shards = [result.entry for result in results if result.entry.num_rows and result.entry.video_units]
        counts = Counter(entry.video_units for entry in shards)
        # A job's units record how many they are. Those of the job that lacks the fewest are kept.
        shards.sort(
            key=lambda entry: (entry.video_units - counts[entry.video_units], entry.video_units, entry.unit)
        )
        by_video = defaultdict[object, list[ShardEntry]](list)
        for entry in shards:
            by_video[entry.source, entry.keys, entry.content].append(entry)
        for of_video in by_video.values():
            yield from _surplus_among(output, of_video)


def _surplus_among(output: Dataset, shards: Sequence[ShardEntry]) -> list[ShardEntry]:
    """Returns the shards that are left when one job's have all frames of a video, or all images of an archive."""

    def places_in(entry: ShardEntry) -> list[int]:
        column = "frame_index" if entry.is_video else "position"
        found = read_columns(output.shard_url(entry.unit), [column], DecodeLimits(), optional=[column])
        return [place or 0 for place in found[column]]

    places = dict(zip(shards, in_order(places_in, shards), strict=True))
    everything = sorted(set[int]().union(*places.values()))
    for total in dict.fromkeys(entry.video_units for entry in shards):
        of_job = ((entry, places[entry]) for entry in shards if entry.video_units == total)
        if kept := _end_to_end(of_job, everything):
            return [entry for entry in shards if entry.unit not in kept]
    return []


def _end_to_end(pieces: Iterable[tuple[ShardEntry, list[int]]], everything: list[int]) -> set[str]:
    """Returns the IDs of shards whose rows, one shard after the other, are exactly `everything`; or else none."""
    by_length: dict[int, tuple[str, ...]] = {0: ()}
    numbers = {place: number for number, place in enumerate(everything)}
    for entry, places in sorted(pieces, key=lambda piece: min(piece[1])):
        start = numbers[min(places)]
        stop = start + len(places)
        if start in by_length and sorted(places) == everything[start:stop]:
            by_length.setdefault(stop, (*by_length[start], entry.unit))
    return set(by_length.get(len(everything), ()))
