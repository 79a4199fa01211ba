"""Finds the modules that a user's options name, such as that of a flow network, for this process and for workers."""

import sys
import sysconfig
from importlib.util import find_spec
from pathlib import Path

INSTALLED_IN = ("site-packages", "dist-packages")
"""Modules in such a folder are installed, and so the machines of a cluster are expected to have them."""

for_workers: set[str] = set()
"""The files and packages that are uploaded when this process joins a cluster."""


def make_importable(import_path: str) -> None:
    """Lets this process, and a Ray that it then starts or joins, import a `package.module:name` of the user's."""
    for_workers.update(files_of(import_path))


def files_of(import_path: str) -> list[str]:
    """Returns the file or the top package of a `package.module:name`; nothing if it is installed or cannot be found.

    The current folder is searched last, and is then added to `sys.path`.
    """
    top = import_path.partition(":")[0].partition(".")[0]
    here = Path.cwd()
    if find_spec(top) is None and ((here / top).is_dir() or (here / f"{top}.py").is_file()):
        sys.path.append(str(here))
    spec = find_spec(top)
    if spec is None or not (spec.has_location or spec.submodule_search_locations):
        return []
    path = Path(next(iter(spec.submodule_search_locations or ()), str(spec.origin)))
    is_installed = path.parent.name in INSTALLED_IN or path.is_relative_to(sysconfig.get_path("stdlib"))
    return [] if is_installed else [str(path)]
