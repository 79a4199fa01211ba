"""Restricts which files and hosts the paths in a list file, or in a Parquet file's rows, may point to.

The decision is stored as a mark in the entry's URL (`common/console.py`), so it reaches every worker and reader.
`io/storage.py` and `io/web_client.py` enforce it.
"""

import os
import posixpath
import re
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property
from ipaddress import ip_address
from pathlib import Path
from urllib.parse import unquote

from gwm.common.console import ANYWHERE, PUBLIC_ONLY, REFUSED, split_mark, with_mark
from gwm.inputs.kinds import is_web, member_at
from gwm.io import storage

HUB_REPOSITORY = re.compile(r"hf://(?:(?:datasets|spaces|buckets)/)?[^/@]+/[^/@]+")
LITERAL_HOST = re.compile(
    r"\w+://(?:[^/?#]*@)?(localhost|[\d.]+|\[[^/]+\])(?::\d+)?(?:[/?#]|$)", re.IGNORECASE
)
TRUST_VARIABLE = "_GWM_TRUST_LISTS"
"""The environment variable that passes decode.trust_lists to the sandbox, as JSON."""


class Reach:
    """Decides, by decode.trust_lists, which URLs a list or a Parquet file in a folder may point to.

    By default, only a list of paths alone in the user's own storage may lead out of the folder. One with a web address
    has probably been downloaded. `has_web_addresses` tells the two apart, and is None for the rows of a Parquet file
    of pictures.
    """

    def __init__(
        self, folder: str, trust_lists: bool | None, has_web_addresses: Callable[[], bool] | None = None
    ) -> None:
        self._folder, self._trust = split_mark(folder)[1].rstrip("/") + "/", trust_lists
        self._has_web_addresses = has_web_addresses

    def marked(self, url: str, is_relative: bool) -> str:
        """Returns a listed URL, marked if needed with the access allowed: refused, public hosts only, or any host."""
        if url.startswith(REFUSED):  # what follows that mark was not made absolute
            return url
        url = split_mark(url)[1]
        if self._trust:
            return with_mark(ANYWHERE, url) if is_web(url) else url
        if is_web(url):
            # The user has named this very server. A name, unlike a number, could lead elsewhere by now.
            is_beside = is_relative and _names_private_host(self._folder) and self._is_inside(unquote(url))
            return url if is_beside else with_mark(PUBLIC_ONLY, url)
        if (
            storage.is_local(url) and self._is_users_own
        ):  # reading the list once is quicker than following all links
            return url
        member = member_at(url)
        is_inside = self._is_inside(url) and (member is None or self._is_inside(member.archive))
        return url if is_inside or self._is_users_own else with_mark(REFUSED, url)

    @cached_property
    def _is_users_own(self) -> bool:
        is_foreign = is_web(self._folder) or self._folder.startswith(("hf://", "ftp://"))
        if is_foreign or self._trust is False or self._has_web_addresses is None:
            return False
        return not self._has_web_addresses()

    def _is_inside(self, url: str) -> bool:
        if storage.is_local(url):
            return storage.is_local(self._folder) and _stays_in(self._folder, url)
        if ".." in url.split("/"):
            return False
        if own := HUB_REPOSITORY.match(self._folder):
            other = HUB_REPOSITORY.match(url)
            return other is not None and other[0] == own[0] and ".." not in unquote(url).split("/")
        return url.startswith(unquote(self._folder) if is_web(url) else self._folder)


def located(entry: str, folder: str) -> tuple[str, bool]:
    """Resolves a path from a list file in `folder` to a URL. Returns it, and whether the path was relative."""
    is_at_home = entry.startswith("~") and entry.isprintable()  # a NUL in a user's name raises ValueError
    if "://" in entry or entry.startswith("/") or is_at_home:
        return entry if is_web(entry) else storage.absolute(entry), False
    has_dots = not is_web(folder) and not {".", ".."}.isdisjoint(entry.split("/"))
    return storage.absolute((storage.follow if has_dots else storage.join)(folder, entry)), True


def _stays_in(folder: str, path: str) -> bool:
    """Whether a path, and the files in it if it is a folder, are inside `folder` after resolving symlinks."""
    with suppress(ValueError, OSError):
        real = posixpath.join(os.path.realpath(folder), "")
        frames = Path(path).iterdir() if os.path.isdir(path) else ()  # noqa: PTH112  a Path raises for long names
        return all(f"{os.path.realpath(each)}/".startswith(real) for each in (path, *frames))
    return False


def _names_private_host(url: str) -> bool:
    """Whether a URL's host is literally localhost or a non-global IP address. Names are not resolved."""
    if found := LITERAL_HOST.match(url):
        with suppress(ValueError):
            return found[1].lower() == "localhost" or not ip_address(found[1].strip("[]")).is_global
    return False
