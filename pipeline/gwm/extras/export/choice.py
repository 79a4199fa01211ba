"""Reads a list that chooses a few of an output's images, frames or videos for an export."""

import posixpath
from contextlib import suppress
from dataclasses import dataclass, field

from gwm.common.console import counted, printable, say
from gwm.common.errors import GwmError
from gwm.config import ExportConfig
from gwm.extras.export.changes import with_parents, without_notes
from gwm.formats.dataset import Dataset
from gwm.formats.input_index import Ledger
from gwm.inputs.files import is_there
from gwm.inputs.kinds import PARQUET, Source, is_web, suffix_of
from gwm.inputs.sources import find_images
from gwm.inputs.tables import LIST_SUFFIXES
from gwm.io import storage


@dataclass(slots=True)
class Choice:
    """The chosen images, frames and videos of an output."""

    images: str | None = None
    """The list, if it also says where their files are."""
    names: set[str] = field(default_factory=set)
    inputs: set[str] = field(default_factory=set)
    """The names of the files and folders that hold them."""
    units: set[str] = field(default_factory=set)

    def has(self, name: str) -> bool:
        """Whether an image or frame is chosen, by itself or with its video or archive."""
        return not self.names.isdisjoint(with_parents(name))


def read_choice(config: ExportConfig, output: Dataset) -> Choice | None:
    """Returns what `images=` chooses; None if it is no list, or takes the place of the list that made the output."""
    spec, is_of_list = config.images or "", suffix_of(output.record.inputs) in LIST_SUFFIXES
    is_own = posixpath.basename(spec.partition("?")[0]) == posixpath.basename(output.record.inputs)
    if suffix_of(spec) not in LIST_SUFFIXES - {PARQUET} or is_own:
        return None
    ledger, choice, unknown = Ledger(rows=output.rows()), Choice(), []
    with without_notes():
        for source in find_images(spec, archives=True, limits=config.decode):
            if (
                not choice.names
                and ledger.knows(source.name)
                and (is_web(source.url) or is_there(source.url))
            ):
                if is_of_list:
                    return None
                choice.images = spec
            pairs = ((name, held) for name in _names_of(source, output.root) for held in with_parents(name))
            if pair := next((each for each in pairs if ledger.knows(each[1])), None):
                choice.names.add(pair[0])
                choice.inputs.add(pair[1])
            else:
                unknown.append(source.name)
    if unknown:
        lines = counted(len(unknown), "line")
        lack = f"{output.url} has no result for {lines} of {spec}, such as {printable(unknown[0])}"
        if not choice.names:
            raise GwmError(f"{lack}: list the files' paths, or their names in the column source.")
        say(f"gwm: {lack}.")
    choice.units = {held.entry.unit for name in choice.inputs for held in ledger.find(name, None)}
    return choice


def _names_of(listed: Source, root: str) -> list[str]:
    """Returns the names that a listed file may have in an output. The input folder itself may be a video."""
    with suppress(GwmError):  # of another storage
        return [
            listed.name,
            *(storage.path_from(listed.url, each) for each in (root, posixpath.dirname(root))),
        ]
    return [listed.name]
