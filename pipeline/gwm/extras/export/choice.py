"""Reads the list file, given as `images=`, by which a user exports only some of an output's images or videos."""

import posixpath
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain

from gwm.common.console import counted, printable, say
from gwm.common.errors import GwmError
from gwm.config import ExportConfig
from gwm.formats.dataset import Dataset
from gwm.formats.input_index import Manifest
from gwm.inputs.files import is_there
from gwm.inputs.kinds import PARQUET, Source, is_web, suffix_of
from gwm.inputs.sources import find_images
from gwm.inputs.tables import LIST_SUFFIXES
from gwm.io import storage
from gwm.resume.input_changes import name_and_parents, without_log_messages


@dataclass(slots=True)
class Choice:
    """The images, frames and videos of an output that the user has chosen to export."""

    images: str | None = None
    """The path of the list, if the files can be read from the places that it names."""
    names: set[str] = field(default_factory=set)
    """The names that the chosen images, frames and videos have in the output."""
    inputs: set[str] = field(default_factory=set)
    """The names of the input files and folders that hold them."""
    units: set[str] = field(default_factory=set)
    """The IDs of the shards with the results of these inputs."""

    def includes(self, name: str) -> bool:
        """Returns whether an image or frame is chosen, by itself or with its video or archive."""
        return not self.names.isdisjoint(name_and_parents(name))


def read_choice(config: ExportConfig, output: Dataset) -> Choice | None:
    """Returns the part of an output that the list in `images=` chooses, and reports the lines that match nothing.

    Returns None if `images=` is no list, or if it is the output's original list at a new place. A list counts as the
    original one if it has the same file name. If the output was made from a list, so does one whose first matching
    line has exactly an input's name, and points to an existing file. Raises GwmError if no line matches.
    """
    spec = config.images or ""
    has_original_name = posixpath.basename(spec.partition("?")[0]) == posixpath.basename(output.record.inputs)
    if suffix_of(spec) not in LIST_SUFFIXES - {PARQUET} or has_original_name:
        return None
    was_made_from_list = suffix_of(output.record.inputs) in LIST_SUFFIXES
    manifest = Manifest(rows=output.rows())
    choice = Choice()
    unmatched = []
    with without_log_messages():
        for listed in chain.from_iterable(
            map(_lines_of, find_images(spec, archives=True, limits=config.decode))
        ):
            if not choice.names and _locates_an_input(listed, manifest):
                if was_made_from_list:
                    return None
                choice.images = spec
            if match := _match_to_input(listed, manifest, output.root):
                name, input_name = match
                choice.names.add(name)
                choice.inputs.add(input_name)
            else:
                unmatched.append(listed.name)
    if unmatched:
        lines = counted(len(unmatched), "line")
        message = f"{output.url} has no result for {lines} of {spec}, such as {printable(unmatched[0])}"
        if not choice.names:
            raise GwmError(f"{message}: list the files' paths, or their names in the column source.")
        say(f"gwm: {message}.")
    choice.units = {unit.entry.unit for name in choice.inputs for unit in manifest.find(name, None)}
    return choice


def _lines_of(listed: Source) -> list[Source]:
    """Returns the members of an archive as the list names them, or else the input itself."""
    members = (
        Source(url=f"{listed.url}/{each.path}", name=f"{listed.name}/{each.path}", kind=each.kind)
        for each in listed.members
    )
    return [*members] or [listed]


def _locates_an_input(listed: Source, manifest: Manifest) -> bool:
    """Returns whether a line of the list has exactly an input's name, and is a web address or an existing file."""
    return manifest.knows(listed.name) and (is_web(listed.url) or is_there(listed.url))


def _match_to_input(listed: Source, manifest: Manifest, root: str) -> tuple[str, str] | None:
    """Returns a listed file's name in the output, and the name of the input that is or holds it; None if none does."""
    for name in _possible_names(listed, root):
        for input_name in name_and_parents(name):
            if manifest.knows(input_name):
                return name, input_name
    return None


def _possible_names(listed: Source, root: str) -> list[str]:
    """Returns the names that a listed file may have in an output whose inputs were in the folder `root`.

    These are its name in the list, and its paths from that folder and from its parent, as the folder may be a video.
    """
    with suppress(GwmError):  # the file and the folder are in different storages
        from_root = storage.path_from(listed.url, root)
        from_parent = storage.path_from(listed.url, posixpath.dirname(root))
        return [listed.name, from_root, from_parent]
    return [listed.name]
