"""Gives the inputs of jobs that share an output their own files, also where earlier versions gave several one."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from gwm.common.console import counted, printable, say
from gwm.common.errors import GwmError
from gwm.config import DecodeLimits
from gwm.formats import names
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import READERS, ShardEntry, name_hash
from gwm.formats.plain_names import (
    PlainNames,
    may_reach_outside,
    reserve_folder,
    split_ups,
    store_table,
    stored_table,
    top_folder,
)
from gwm.inputs.kinds import Source
from gwm.inputs.search import searched_by
from gwm.inputs.tables import BadListError, read_columns
from gwm.io import storage
from gwm.io.listing import in_order


class Clash(NamedTuple):
    """Inputs that got one file name. The first, which is nearest to the root, keeps it."""

    inputs: list[str]
    is_video: bool


class OlderNames:
    """The inputs of an older output, by the names that their files got. It reads a column of each shard of images."""

    def __init__(self, masks: Dataset) -> None:
        self._masks = masks
        self._units: dict[str, str] = {}
        """The unit of each still image."""
        self._inputs_by_file = defaultdict[str, list[str]](list)
        entries: Sequence[ShardEntry] = masks.table()
        if not _may_have_clashes(masks, entries):
            return
        for name in {entry.source for entry in entries if entry.is_video}:
            self._inputs_by_file[names.file_url(name, "", ".mp4", masks.naming)].append(name)
        chunks = (entry for entry in entries if not entry.is_video)
        for images in in_order(self._images_in, chunks, READERS):
            self._units |= images
        for name in self._units:
            self._inputs_by_file[names.file_url(name, "", ".png", masks.naming, is_alone=False)].append(name)

    def _images_in(self, chunk: ShardEntry) -> dict[str, str]:
        with suppress(BadListError):  # of a damaged shard, which `gwm verify` names
            found = read_columns(self._masks.shard_url(chunk.unit), ["source"], DecodeLimits())["source"]
            return dict.fromkeys(map(str, found), chunk.unit)
        return {}

    def clashes(self) -> Iterator[Clash]:
        """Yields each group of inputs whose files have overwritten each other."""
        for inputs in self._inputs_by_file.values():
            is_video = inputs[0] not in self._units
            if is_video:  # a folder of frames and a video beside it got different files
                is_clash = len({split_ups(name)[0] for name in inputs}) > 1
            else:  # with names=stem, the second image kept its suffix
                is_clash = len(inputs) > (2 if self._masks.naming == "stem" else 1)
            if is_clash:
                yield Clash(sorted(inputs, key=split_ups), is_video)

    def files_of(self, clash: Clash) -> list[str]:
        """Returns the URLs of those of a clash's files that exist."""
        masks, name = self._masks, clash.inputs[0]
        suffixes = (".mp4", ".mov") if clash.is_video else (".png", ".png")
        folders = (masks.url, storage.join(masks.url, names.CUTOUTS))
        urls = (
            names.file_url(name, folder, suffix, masks.naming, is_alone=False)
            for folder, suffix in zip(folders, suffixes, strict=True)
        )
        return sorted(storage.existing(urls))

    def table(self) -> PlainNames:
        """Returns the table in which every input keeps its name, except the later ones of a clash."""
        losing = {name for clash in self.clashes() for name in clash.inputs[1:]}
        every = [name for inputs in self._inputs_by_file.values() for name in inputs]
        ups_by_folder = defaultdict(set)
        for num_ups, path in map(split_ups, every):
            ups_by_folder[top_folder(path)].add(num_ups)
        reserved = {
            name_hash(folder): min(ups) for folder, ups in ups_by_folder.items() if folder and min(ups)
        }
        return replace(
            PlainNames.of((name for name in every if name not in losing), losing), reserved=reserved
        )

    def separate(self) -> None:
        """Deletes the files of all clashes, so that a rerun writes each input's own, and stores the table."""
        masks = self._masks
        clashes = [clash for clash in self.clashes() if self.files_of(clash)]
        for clash in clashes:
            if clash.is_video:
                names.delete_files(clash.inputs[0], masks.url, masks.naming, is_video=True)
            else:
                names.delete_image_files(clash.inputs, masks, {self._units[name] for name in clash.inputs})
        store_table(masks, self.table())
        if clashes:
            say(
                f"gwm: in {masks.url}, an earlier version gave {counted(len(clashes), 'file name')} to several inputs, "
                f"such as {printable(' and '.join(clashes[0].inputs))}. These files are removed, and each input gets "
                "its own from the next run of its job."
            )


def _may_have_clashes(masks: Dataset, entries: Sequence[ShardEntry]) -> bool:
    """Whether an older output may have inputs from outside its root: those of other jobs, or of a list."""
    return may_reach_outside(masks) or any(entry.source.startswith("../") for entry in entries)


def older_names(masks: Dataset | None) -> OlderNames | None:
    """Returns the names in an output of masks whose files only earlier versions have written, and else None."""
    is_older = masks is not None and masks.record.kind == "masks" and stored_table(masks) is None
    return OlderNames(masks) if masks and is_older else None


def separate_names(output: str) -> None:
    """Prepares an older output for a job that writes files which are named after its inputs."""
    if older := older_names(Dataset.found(output)):
        older.separate()


def reserve_own_folder(masks: Dataset, spec: str, inputs: Iterable[Source]) -> None:
    """Lets a job from outside the root have plain paths, such as `day2/` for `../day2`, unless anything has them.

    For a list, the name of its first input gives the folder.
    """
    first_name = next((source.name for source in inputs), "") if may_reach_outside(masks) else ""
    if not (first_name.startswith("../") and stored_table(masks)):
        return
    searched = searched_by(spec)
    num_ups, path = split_ups(f"{storage.path_from(searched[0], masks.root)}/" if searched else first_name)
    folder = top_folder(path)
    if not (num_ups and folder):
        return
    results = (masks.url, storage.join(masks.url, names.CUTOUTS))
    places = [storage.join(url, each) for url in results for each in (folder, f"~up{num_ups}/{folder}")]
    with suppress(GwmError):  # the job may be allowed to read only its own folder
        if not storage.existing([*places, storage.join(masks.root, folder)]):
            reserve_folder(masks, name_hash(folder), num_ups)


def names_for_export(masks: Dataset) -> PlainNames:
    """Returns an output's table, or the one that it would get. It writes nothing."""
    return stored_table(masks) or OlderNames(masks).table()
