"""Tells whether one job's `images` or `videos` include another's."""

from collections.abc import Iterator

from gwm.common.errors import GwmError
from gwm.config import DecodeLimits
from gwm.inputs.search import EVERYTHING, Search, searched_by
from gwm.inputs.sources import matched_by
from gwm.inputs.still_images import sources_in
from gwm.io import storage


def covers(spec: str, other: str, limits: DecodeLimits) -> bool:
    """Whether the folder or pattern `spec` provably names every input that `other` does.

    The proof compares their listings, since a search also leaves files out, such as hidden ones and annotations. If
    `other` names nothing any more, it must lie in the whole folder `spec`.
    """
    searched = searched_by(spec)
    if searched is None:
        return False
    is_matched, own_inputs = matched_by(spec), _inputs(spec, limits)
    is_empty = True
    try:
        exists = searched_by(other) is not None or storage.exists(other)
        for url, span_s in _inputs(other, limits) if exists else ():
            is_empty = False
            # Both listings are sorted, so each search goes on where the last one has ended.
            if not is_matched(url) or (url, span_s) not in own_inputs:
                return False
    except GwmError:  # the other job may have had other permissions
        return False
    return not is_empty or (searched[1] == EVERYTHING and is_matched(other))


def _inputs(spec: str, limits: DecodeLimits) -> Iterator[tuple[str, object]]:
    """Yields the URL of each file that `spec` names, with the times of the clip if a list names only that."""
    search = Search(images=True, frames=False, archives=True, limits=limits)
    for source in sources_in(search.sources(spec)):
        yield source.url, source.span_s
