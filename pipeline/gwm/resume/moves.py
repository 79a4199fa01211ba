"""Recognises inputs that were renamed, copied to a bucket or mounted elsewhere, so that their output can be resumed.

Names in an output are relative to its `root`. If a command names inputs elsewhere, a few known inputs are looked up
there. If they are found with their sizes and checksums, the root has moved; otherwise the inputs are new ones.
"""

import logging
import posixpath
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from itertools import islice

from gwm.common.console import say_once, without_secrets
from gwm.common.errors import GwmError, UnitError
from gwm.common.fingerprint import Scalar, digest
from gwm.config import DecodeLimits
from gwm.formats.dataset import Dataset
from gwm.formats.input_index import Manifest
from gwm.formats.record import INPUTS, DatasetRecord, read_record, update_record
from gwm.inputs.checksums import UNKNOWN, checksum
from gwm.inputs.files import READ_AT_ONCE, present, with_size
from gwm.inputs.kinds import Source, is_web
from gwm.inputs.legacy_names import input_url
from gwm.inputs.search import input_root
from gwm.inputs.sources import find_images, matched_by
from gwm.io import storage
from gwm.io.listing import in_order
from gwm.resume.comparison import name_below
from gwm_model.images import anchor_positions

NUM_COMPARED, NUM_LISTED = 8, 64
LEVELS = 3
"""How many parent folders are searched for a moved root, and how many trailing path components it may have kept."""


def follow_move(
    output: Dataset, spec: str, limits: DecodeLimits, manifest: Callable[[], Manifest], *, writes: bool = True
) -> Dataset:
    """Returns the output dataset, with its input folder updated if `spec` names the same files in a new location."""
    if not output.root or is_web(spec) or without_secrets(storage.absolute(spec)) == output.record.inputs:
        return output
    if (folder := input_root(spec)) == output.root or not len(known := manifest()):
        return output
    with suppress(GwmError):  # of another storage
        if known.entries.has_source_in(f"{storage.path_from(folder, output.root)}/"):
            return output

    def was_video(url: str, _images: object) -> bool:
        return known.knows(name_below(url, folder))

    is_named, names = matched_by(spec), _some_names(known)
    for root in dict.fromkeys(_places_near(folder, output.root)):
        pairs = [(name, url) for name in names if is_named(url := input_url(root, name))]
        if root == folder:
            with suppress(GwmError):
                listed = islice(find_images(spec, frames=was_video, archives=True, limits=limits), NUM_LISTED)
                pairs += [(each.name, each.url) for each in listed if known.knows(each.name)][:NUM_COMPARED]
        if _are_same(pairs, known, output.root):
            if root != output.root:
                moved = _moved(output, root, storage.absolute(spec) if root == folder else None)
                if not writes:
                    return moved
                update_record(
                    output.url, moved.record.values, root=root, shared=moved.record.has_other_inputs
                )
                say_once(
                    f"gwm: the inputs of {output.url} have moved from {output.root} to {root}.", logging.INFO
                )
                return Dataset.found(output.url) or moved
            break
    return output


def with_inputs_nearby(output: Dataset) -> Dataset:
    """Returns the output dataset, with its input folder updated if that is gone and its files lie near the output."""
    if not output.root or not storage.is_local(output.root) or storage.exists(output.root):
        return output
    roots = [root for root in dict.fromkeys(_places_near(output.url, output.root)) if _is_there(root)]
    known = Manifest(rows=output.rows() if roots else ())
    for root in roots:
        if _are_same([(name, input_url(root, name)) for name in _some_names(known)], known, output.root):
            return _moved(output, root)
    return output


def nearby(path: str, output: str) -> str:
    """Returns a recorded path, or if that local path is gone, one with the same last components near the output."""
    if not storage.is_local(path) or storage.exists(path):
        return path
    name = posixpath.basename(path)
    return next(
        (each for each in _places_near(output, path) if each.endswith(f"/{name}") and _is_there(each)), path
    )


def follow_inputs(
    model: str, images: str, sources: Iterable[Source], masks: Dataset | None = None, *, writes: bool = True
) -> bool:
    """Updates the image path in a model's dataset.json if its training images moved to `images`; True if they did.

    `masks` is an existing output of the same images, whose record was already updated for the move.
    """
    record, now = read_record(model), without_secrets(storage.absolute(images))
    if record is None or record.kind != "model" or record.inputs in ("", now):
        return False
    is_same = (masks is not None and masks.record.inputs == now) or record.listing == listing_digest(sources)
    is_same = is_same or (not record.listing and _has_moved(record.inputs, now))
    if is_same and writes:
        update_record(model, {**record.values, "images": now}, stamps="")
    return is_same


def listing_digest(sources: Iterable[Source]) -> str:
    """Hashes the names and sizes of the first input files, so that they can be recognised after a move."""
    return digest({source.name: source.size_bytes for source in islice(sources, READ_AT_ONCE)})


def stamps_digest(sources: Iterable[Source]) -> str:
    """Hashes the versions of the first input files, which change whenever one of them is written."""
    return digest({source.name: source.version for source in islice(sources, READ_AT_ONCE)})


def change_since_training(model: DatasetRecord, images: str, sources: Iterable[Source]) -> str:
    """Says in a phrase how the first inputs differ from those that a model was trained on; empty if they do not."""
    first = [*islice(sources, READ_AT_ONCE)]
    if model.listing and model.listing != listing_digest(first):
        return f"inputs in {images} were added, removed or changed"
    is_touched = model.stamps and model.is_made_of(images) and model.stamps != stamps_digest(first)
    return f"inputs in {images} were changed or touched" if is_touched else ""


def with_moved_files(values: Mapping[str, Scalar], begun: DatasetRecord) -> dict[str, Scalar]:
    """Returns a job's options with moved weights and flow files at their former paths, so shard names stay the same."""
    paths = (key for key in values if key.endswith((".weights", ".files")))
    moved = (key for key in paths if _has_moved(begun.text(key) or "", str(values[key])))
    return {**values, **{key: begun.values[key] for key in moved}}


def _has_moved(before: str, now: str) -> bool:
    """Whether the local path `before` is gone, and `now` is another path with the same base name."""
    is_other = "/" in before and before != now and posixpath.basename(before) == posixpath.basename(now)
    return is_other and storage.is_local(before) and not storage.exists(before.partition("{")[0])


def _moved(output: Dataset, root: str, inputs: str | None = None) -> Dataset:
    """Returns the output dataset with `root` as its input folder. Unless given, the `inputs` path moves along."""
    if inputs is None:
        inputs = output.record.inputs
        with suppress(GwmError):
            inputs = storage.follow(root, storage.path_from(inputs, output.root))
    values = {
        key: without_secrets(inputs) if key in INPUTS else value
        for key, value in output.record.values.items()
    }
    # A list of another name may be another list, which has some of the same entries.
    has_other_inputs = (
        output.record.has_other_inputs or output.record.inputs[len(output.root) :] != inputs[len(root) :]
    )
    record = replace(
        output.record, root=root, inputs=inputs, values=values, has_other_inputs=has_other_inputs
    )
    return replace(output, root=root, record=record)


def _places_near(place: str, former: str) -> Iterator[str]:
    """Yields folders that moved inputs may be in: `place` and its parents, each also with the end of `former` added."""
    names = [name for name in former.rpartition("://")[2].split("/") if name]
    for _ in range(LEVELS + 1):
        yield from (
            storage.join(place, *names[len(names) - count :]) for count in range(min(LEVELS, len(names)) + 1)
        )
        place, slash, _ = place.rpartition("/")
        if not slash or not place or place.endswith("/"):
            return


def _some_names(known: Manifest) -> list[str]:
    entries = (known.entries[place] for place in anchor_positions(len(known.entries), NUM_COMPARED))
    names = (
        entry.input_name if entry.video_units else entry.source.partition(" to ")[0] for entry in entries
    )
    return [*dict.fromkeys(name for name in names if known.knows(name))]


def _are_same(pairs: Iterable[tuple[str, str]], known: Manifest, former_root: str) -> bool:
    """Whether most existing files at these URLs have the size and checksum that earlier runs stored for their names."""
    answers = [*in_order(lambda pair: _is_same(*pair, known, former_root), dict(pairs).items())]
    return answers.count(True) > answers.count(False)


def _is_same(name: str, url: str, known: Manifest, former_root: str) -> bool | None:
    """Whether the file at `url` has the size and checksum that earlier runs stored for `name`; None if missing."""
    if is_web(url):
        return True
    if not _is_there(url):
        return None
    source = Source(url=url, name=name, kind="frames" if storage.is_folder(url) else "video")
    if not known.current(source if source.kind == "frames" else with_size(source)):
        return False
    expected, former = known.checksum_of(name), input_url(former_root, name)
    if expected == UNKNOWN and storage.is_local(former) and _is_there(former):  # an earlier version kept none
        expected = checksum(replace(source, url=former))
    return expected in (UNKNOWN, checksum(source))


def _is_there(url: str) -> bool:
    with suppress(UnitError, GwmError), present(url):
        return storage.exists(url)
    return False
