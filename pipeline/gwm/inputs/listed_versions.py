"""Finds the versions of the remote files that a list names, so that a rerun notices those that have changed.

On S3, neighbouring names share a request. Anywhere else each file costs one, so only a rerun asks, and only for a
limited number of the files that have results. Otherwise a job over millions of addresses would take days to resume.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import filterfalse, groupby, islice
from typing import TypeGuard

from gwm.common.console import REFUSED
from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits
from gwm.inputs.files import present
from gwm.inputs.kinds import Source, is_web, member_at
from gwm.inputs.still_images import Found
from gwm.inputs.web import fetch_versions
from gwm.io import storage
from gwm.io.listing import in_order

AT_ONCE = 50_000
"""How many entries are looked up together. The more they are, the more of them share a request."""
MAX_ON_WEB, MAX_ELSEWHERE = 1000, 100_000
"""A listing asks for at most so many files one by one: on the web, and in other storages than S3."""


def with_listed_versions(
    found: Iterable[Found], limits: DecodeLimits, can_compare: Callable[[Source], bool]
) -> Iterator[Found]:
    """Yields the inputs, with versions for a list's entries on S3, and for other remote ones that it `can_compare`."""
    remaining, left_on_web, left_elsewhere = iter(found), MAX_ON_WEB, MAX_ELSEWHERE
    for first in remaining:
        if not _lacks_version(first):
            yield first
            continue
        some = [first, *islice(remaining, AT_ONCE - 1)]
        lacking = [*filter(_lacks_version, some)]
        others = [*filterfalse(_is_on_s3, lacking)]
        on_web = _first_urls((each for each in others if is_web(each.url)), can_compare, left_on_web)
        elsewhere = _first_urls(
            (each for each in others if not is_web(each.url)), can_compare, left_elsewhere
        )
        left_on_web, left_elsewhere = left_on_web - len(on_web), left_elsewhere - len(elsewhere)
        versions = _versions_on_s3({each.url for each in lacking if _is_on_s3(each)})
        versions |= fetch_versions(on_web, timeout_s=limits.url_timeout_s)
        versions |= zip(elsewhere, in_order(_version, elsewhere), strict=True)
        for each in some:
            yield (
                replace(each, version=versions[each.url])
                if _lacks_version(each) and each.url in versions
                else each
            )


def _lacks_version(found: Found) -> TypeGuard[Source]:
    """Whether an input is a remote file that a list names."""
    if (
        not isinstance(found, Source)
        or found.version
        or found.size_bytes is not None
        or found.kind == "frames"
    ):
        return False
    return "://" in found.url and not found.url.startswith(REFUSED) and member_at(found.url) is None


def _is_on_s3(source: Source) -> bool:
    return source.url.partition("://")[0] in storage.S3


def _first_urls(
    sources: Iterable[Source], is_wanted: Callable[[Source], bool], at_most: int
) -> Sequence[str]:
    return [*dict.fromkeys(each.url for each in islice(filter(is_wanted, sources), at_most))]


def _version(url: str) -> str:
    """Returns the version of one file; empty if it cannot be found."""
    with suppress(GwmError, UnitError), present(url):
        return storage.details(url).version
    return ""


def _versions_on_s3(urls: Iterable[str]) -> dict[str, str]:
    """Returns the versions of these files, except of missing ones and of those in a bucket that forbids listing."""
    versions: dict[str, str] = {}
    for _, of_bucket in groupby(sorted(urls), lambda url: url.split("/")[:3]):
        with suppress(GwmError):
            versions |= storage.versions_on_s3([*of_bucket])
    return versions
