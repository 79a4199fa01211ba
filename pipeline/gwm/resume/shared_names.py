"""Gives the inputs of jobs that share an output plain file names where these are free."""

from collections.abc import Iterable
from contextlib import suppress

from gwm.common.errors import GwmError
from gwm.formats import names
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import name_hash
from gwm.formats.plain_names import (
    may_reach_outside,
    reserve_folder,
    split_ups,
    top_folder,
)
from gwm.inputs.kinds import Source
from gwm.inputs.search import searched_by
from gwm.io import storage


def reserve_own_folder(masks: Dataset, spec: str, inputs: Iterable[Source]) -> None:
    """Lets a job from outside the root have plain paths, such as `day2/` for `../day2`, unless anything has them.

    For a list, the name of its first input gives the folder.
    """
    first_name = next((source.name for source in inputs), "") if may_reach_outside(masks) else ""
    if not first_name.startswith("../"):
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
