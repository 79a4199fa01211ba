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
from gwm.formats.input_lists import LISTS_FOLDER, is_stored_list
from gwm.formats.manifest import ShardEntry
from gwm.formats.record import INPUTS, WEIGHTS, DatasetRecord, read_record, update_record
from gwm.inputs.checksums import UNKNOWN, checksum
from gwm.inputs.file_kinds import READ_AT_ONCE
from gwm.inputs.files import present, with_size
from gwm.inputs.kinds import Source, is_web
from gwm.inputs.legacy_names import input_url
from gwm.inputs.search import input_root
from gwm.inputs.sources import find_images, matched_by
from gwm.inputs.tables import read_columns
from gwm.io import storage
from gwm.io.listing import in_order
from gwm.resume.comparison import name_below
from gwm_model.images import anchor_positions

NUM_COMPARED = 8
"""How many known inputs are taken from the output, and how many from a listing, to test a possible root."""
NUM_LISTED = 64
"""How many of a command's first inputs are searched for names that the output knows."""
LEVELS = 3
"""How many parent folders are searched for a moved root, and how many trailing path components it may have kept."""


def follow_move(
    output: Dataset, spec: str, limits: DecodeLimits, manifest: Callable[[], Manifest], *, writes: bool = True
) -> Dataset:
    """Returns the output dataset, with its input folder updated if `spec` names the same files in a new location.

    With `writes`, a move is also recorded in dataset.json. `manifest` is called only if `spec` names another folder.
    """
    if not output.root or is_web(spec) or without_secrets(storage.absolute(spec)) == output.record.inputs:
        return output
    folder = input_root(spec)
    if folder == output.root:
        return output
    known = manifest()
    if not len(known) or _has_results_from(folder, output, known):
        return output
    root = _find_root(output, known, spec, folder, limits)
    if root is None or root == output.root:
        return output
    moved = _with_root(output, root, inputs=storage.absolute(spec) if root == folder else None)
    if not writes:
        return moved
    output.forget_stamps()
    update_record(output.url, moved.record.values, root=root, shared=moved.record.has_other_inputs)
    say_once(f"gwm: the inputs of {output.url} have moved from {output.root} to {root}.", logging.INFO)
    return Dataset.found(output.url) or moved


def _has_results_from(folder: str, output: Dataset, known: Manifest) -> bool:
    """Whether an earlier run has added inputs from this folder to the output."""
    try:
        path = storage.path_from(folder, output.root)
    except GwmError:  # the folder is in another storage
        return False
    return known.entries.has_source_in(f"{path}/")


def _find_root(output: Dataset, known: Manifest, spec: str, folder: str, limits: DecodeLimits) -> str | None:
    """Returns the root under which `spec` names the output's known inputs, or None. `folder` is that of `spec`."""
    is_matched = matched_by(spec)
    names = _sample_names(output, known, limits)
    for root in _candidates_near(folder, output.root):
        urls = {name: input_url(root, name) for name in names}
        matched_urls = {name: url for name, url in urls.items() if is_matched(url)}
        if root == folder:
            matched_urls |= _first_known_inputs(spec, folder, known, limits)
        if _are_mostly_same(matched_urls, known, output.root):
            return root
    return None


def _first_known_inputs(spec: str, folder: str, known: Manifest, limits: DecodeLimits) -> dict[str, str]:
    """Returns the URLs, by name, of the first inputs of `spec` whose names below `folder` are in the manifest."""

    def was_video(url: str, _images: object) -> bool:
        return known.knows(name_below(url, folder))

    try:
        listing = find_images(spec, frames=was_video, archives=True, limits=limits)
        sources = [source for source in islice(listing, NUM_LISTED) if known.knows(source.name)]
    except GwmError:
        return {}
    return {source.name: source.url for source in sources[:NUM_COMPARED]}


def with_inputs_nearby(output: Dataset) -> Dataset:
    """Returns the output dataset, with its input folder updated if that is gone and its files lie near the output."""
    if not output.root or not storage.is_local(output.root) or storage.exists(output.root):
        return output
    if is_stored_list(output.record.inputs):  # it has moved with the output
        return _with_root(output, storage.join(output.url, LISTS_FOLDER))
    roots = [root for root in _candidates_near(output.url, output.root) if _is_there(root)]
    if not roots:
        return output
    known = Manifest(rows=output.rows())
    names = _sample_names(output, known, DecodeLimits())
    for root in roots:
        urls = {name: input_url(root, name) for name in names}
        if _are_mostly_same(urls, known, output.root):
            return _with_root(output, root)
    return output


def nearby(path: str, output: str) -> str:
    """Returns a recorded path, or if that local path is gone, one with the same last components near the output."""
    if not storage.is_local(path) or storage.exists(path):
        return path
    name = posixpath.basename(path)
    for candidate in _candidates_near(output, path):
        if candidate.endswith(f"/{name}") and _is_there(candidate):
            return candidate
    return path


def follow_inputs(
    model: str, images: str, sources: Iterable[Source], masks: Dataset | None = None, *, writes: bool = True
) -> bool:
    """Updates the image path in a model's dataset.json if its training images moved to `images`; True if they did.

    `masks` is an existing output of the same images, whose record was already updated for the move.
    """
    record = read_record(model)
    new_path = without_secrets(storage.absolute(images))
    if record is None or record.kind != "model" or record.inputs in ("", new_path):
        return False
    have_masks_followed = masks is not None and masks.record.inputs == new_path
    has_moved = have_masks_followed or record.listing == listing_digest(sources)
    if not has_moved and not record.listing:  # without a recorded listing, only the paths can tell
        has_moved = _has_moved(record.inputs, new_path)
    if has_moved and writes:
        update_record(model, {**record.values, "images": new_path}, stamps="")
    return has_moved


def listing_digest(sources: Iterable[Source]) -> str:
    """Hashes the names and sizes of the first input files, so that they can be recognised after a move."""
    return digest({source.name: source.size_bytes for source in islice(sources, READ_AT_ONCE)})


def stamps_digest(sources: Iterable[Source]) -> str:
    """Hashes the versions of the first input files, which change whenever one of them is written."""
    return digest({source.name: source.version for source in islice(sources, READ_AT_ONCE)})


def change_since_training(model: DatasetRecord, images: str, sources: Iterable[Source]) -> str:
    """Returns a phrase on how the first inputs differ from those that a model was trained on; empty if they do not."""
    first = [*islice(sources, READ_AT_ONCE)]
    if model.listing and model.listing != listing_digest(first):
        return f"inputs in {images} were added, removed or changed"
    is_touched = model.stamps and model.is_made_of(images) and model.stamps != stamps_digest(first)
    return f"inputs in {images} were changed or touched" if is_touched else ""


def with_moved_files(values: Mapping[str, Scalar], begun: DatasetRecord) -> dict[str, Scalar]:
    """Returns a job's options with moved weights and flow files at their former paths, so shard names stay the same.

    Weights whose digest the output has recorded may lie anywhere, since `Job.with_weights` compares that.
    """
    restored = dict(values)
    for key, (option, _) in WEIGHTS.items():
        if key in begun.values and option in values:
            restored |= {key: begun.values[key], option: begun.values[option]}
    for key, value in values.items():
        is_path = key.endswith((".weights", ".files"))
        if is_path and _has_moved(begun.text(key) or "", str(value)):
            restored[key] = begun.values[key]
    return restored


def _has_moved(before: str, now: str) -> bool:
    """Whether the local path `before` is gone, and `now` is another path with the same base name."""
    if "/" not in before or before == now or posixpath.basename(before) != posixpath.basename(now):
        return False
    fixed_start = before.partition("{")[0]  # the path of flow files is a template
    return storage.is_local(before) and not storage.exists(fixed_start)


def _with_root(output: Dataset, root: str, inputs: str | None = None) -> Dataset:
    """Returns the output dataset with `root` as its input folder. Unless given, the `inputs` path moves along."""
    if inputs is None:
        inputs = output.record.inputs
        with suppress(GwmError):
            inputs = storage.follow(root, storage.path_from(inputs, output.root))
    values = dict(output.record.values)
    for key in INPUTS:
        if key in values:
            values[key] = without_secrets(inputs)
    # A list file with a new name may name only some of the former inputs. The output then counts as shared between
    # jobs, so that the results of the others are not pruned.
    former_name = output.record.inputs[len(output.root) :]
    new_name = inputs[len(root) :]
    has_other_inputs = output.record.has_other_inputs or former_name != new_name
    record = replace(
        output.record, root=root, inputs=inputs, values=values, has_other_inputs=has_other_inputs
    )
    return replace(output, root=root, record=record)


def _candidates_near(folder: str, former_url: str) -> list[str]:
    """Returns where `former_url` may have moved: to `folder` or its parents, or below them with its last components.

    For the folder `/new/out` and the former `/old/in`, these are `/new/out`, `/new/out/in`, `/new/out/old/in`, `/new`,
    `/new/in` and `/new/old/in`.
    """
    former_path = former_url.rpartition("://")[2]
    components = [name for name in former_path.split("/") if name]
    candidates = []
    for parent in _folder_and_parents(folder):
        for num_kept in range(min(LEVELS, len(components)) + 1):
            ending = components[len(components) - num_kept :]
            candidates.append(storage.join(parent, *ending))
    return list(dict.fromkeys(candidates))


def _folder_and_parents(folder: str) -> Iterator[str]:
    """Yields a folder and its nearest parents, but neither the file system's root nor anything above a bucket."""
    for _ in range(LEVELS + 1):
        yield folder
        folder = folder.rpartition("/")[0]
        if not folder or folder.endswith("/"):
            return


def _sample_names(output: Dataset, known: Manifest, limits: DecodeLimits) -> list[str]:
    """Returns the names of a few inputs that have results, from units that are spread evenly over the manifest."""
    names = []
    for index in anchor_positions(len(known.entries), NUM_COMPARED):
        entry = known.entries[index]
        name: str | None
        if entry.video_units:
            name = entry.input_name
        elif known.knows(entry.source):  # a chunk of one image is named after it
            name = entry.source
        else:
            name = _read_first_name(output, entry, limits)
        if name is not None and known.knows(name):
            names.append(name)
    return list(dict.fromkeys(names))


def _read_first_name(output: Dataset, chunk: ShardEntry, limits: DecodeLimits) -> str | None:
    """Reads the name of a chunk's first image from its shard; None if that cannot be read.

    It reads in the sandbox, because export and evaluation may get untrusted shards.
    """
    if not chunk.num_rows:
        return None
    url = output.shard_url(chunk.unit)
    with suppress(UnitError, GwmError, OSError):
        names = read_columns(url, ["source"], limits)["source"]
        if names:
            return str(names[0])
    return None


def _are_mostly_same(urls: Mapping[str, str], known: Manifest, former_root: str) -> bool:
    """Whether most existing files at these URLs have the size and checksum that earlier runs stored for their names."""
    answers = list(in_order(lambda name: _is_same(name, urls[name], known, former_root), urls))
    return answers.count(True) > answers.count(False)


def _is_same(name: str, url: str, known: Manifest, former_root: str) -> bool | None:
    """Whether the file at `url` has the size and checksum that earlier runs stored for `name`; None if missing."""
    if is_web(url):
        return True
    if not _is_there(url):
        return None
    source = Source(url=url, name=name, kind="frames" if storage.is_folder(url) else "video")
    sized_source = source if source.kind == "frames" else with_size(source)
    if not known.current(sized_source):
        return False
    expected = known.checksum_of(name)
    if expected == UNKNOWN:  # an earlier version kept none, but the original may still exist
        former_url = input_url(former_root, name)
        if storage.is_local(former_url) and _is_there(former_url):
            expected = checksum(replace(source, url=former_url))
    return expected in (UNKNOWN, checksum(source))


def _is_there(url: str) -> bool:
    """Whether a file or folder exists. One that cannot be reached counts as missing."""
    with suppress(UnitError, GwmError), present(url):
        return storage.exists(url)
    return False
