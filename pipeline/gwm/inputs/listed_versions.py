"""Finds the versions of the files that a list names on S3, so that a rerun notices those that have changed."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import groupby, islice
from typing import TypeGuard

from gwm.common.errors import GwmError
from gwm.inputs.kinds import Source, member_at
from gwm.inputs.still_images import Found
from gwm.io import storage

AT_ONCE = 50_000
"""How many entries are looked up together. The more they are, the more of them share a request."""


def with_listed_versions(found: Iterable[Found]) -> Iterator[Found]:
    """Yields the inputs, and gives a list's entries on S3 the versions that a listing of their prefixes shows."""
    remaining = iter(found)
    for first in remaining:
        if not _lacks_version(first):
            yield first
            continue
        some = [first, *islice(remaining, AT_ONCE - 1)]
        versions = _versions({each.url for each in some if _lacks_version(each)})
        for each in some:
            yield replace(each, version=versions.get(each.url, "")) if _lacks_version(each) else each


def _lacks_version(found: Found) -> TypeGuard[Source]:
    """Whether an input is a file on S3 that a list names."""
    if (
        not isinstance(found, Source)
        or found.version
        or found.size_bytes is not None
        or found.kind == "frames"
    ):
        return False
    return found.url.partition("://")[0] in storage.S3 and member_at(found.url) is None


def _versions(urls: Iterable[str]) -> dict[str, str]:
    """Returns the versions of these files, except of missing ones and of those in a bucket that forbids listing."""
    versions: dict[str, str] = {}
    for _, of_bucket in groupby(sorted(urls), lambda url: url.split("/")[:3]):
        with suppress(GwmError):
            versions |= storage.versions_on_s3([*of_bucket])
    return versions
