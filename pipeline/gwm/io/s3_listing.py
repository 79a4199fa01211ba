"""Lists the keys of an S3 bucket in sorted pages, and many keys in ranges side by side.

A request returns 1,000 keys, and takes a tenth of a second or more. So a long listing is cut into ranges, each of
which is the keys with some prefix: a folder, or the names that begin alike. Threads list the ranges that come next.
"""

import os
import re
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, groupby, islice
from typing import Any, NamedTuple
from urllib.parse import unquote_plus

from gwm.io.listing import Files, in_order

RANGES_AT_ONCE, PAGES_AHEAD = 6, 16
"""How many ranges are listed at once, and how many pages of each ahead. A range with more pages is cut again."""
LAST_CHARACTER = "\U0010ffff"
PARSED = "Files"
"""The entry of a response that has the result of `split_off_keys`, in the place of `Contents`."""

_QUOTE = '(?:"|&quot;|&#34;)?'
_KEY, _SIZE = re.compile("<Key>([^<]*)</Key>"), re.compile(r"<Size>(\d+)</Size>")
_ETAG = re.compile(f'<ETag>{_QUOTE}([^<&"]*){_QUOTE}</ETag>')

Response = Mapping[str, Any]


class _Range(NamedTuple):
    """Some listed keys, and the prefix of those that follow them, if any do."""

    listed: Files
    prefix: str | None = None


class S3Listing:
    """Lists the keys of one S3 bucket. `request` makes one call of ListObjectsV2 with the given arguments."""

    def __init__(self, bucket: str, request: Callable[..., Response]) -> None:
        self._bucket, self._request = bucket, request

    def pages(self, prefix: str, *, is_deep: bool) -> Iterator[Files]:
        """Yields the objects whose keys begin with `prefix`, with their keys as URLs."""
        responses = self._responses(prefix, is_deep=is_deep)
        if not is_deep:
            yield from map(_keys_in, responses)
            return
        first = next(responses)
        keys = _keys_in(first)
        depth = _common_start(*keys.urls or [prefix])[len(prefix) :].count("/")
        if not (depth and first.get("IsTruncated")):
            yield from self._continued(prefix, chain([first], responses))
            return
        yield keys  # one subfolder fills the page, so the folders at its depth make good ranges
        done = {*keys.urls}
        for page in self._side_by_side(self._folders(prefix, depth)):
            yield page if done.isdisjoint(page.urls) else page.where([key not in done for key in page.urls])

    def versions(self, keys: Sequence[str]) -> dict[str, str]:
        """Returns the ETags of those of some sorted keys that exist, by listing their common prefix, or longer ones."""
        prefix = _common_start(*keys)
        # A page may be empty though more follow.
        response = next(
            each for each in self._responses(prefix) if _keys_in(each) or not each.get("IsTruncated")
        )
        if len(keys) == 1 or not response.get("IsTruncated"):
            listed = _keys_in(response)
            version_of = dict(zip(listed.urls, listed.versions, strict=True))
            return {key: version_of[key] for key in keys if key in version_of}
        groups = ([*group] for _, group in groupby(keys, lambda key: key[: len(prefix) + 1]))
        return dict(chain.from_iterable(map(dict.items, in_order(self.versions, groups, RANGES_AT_ONCE))))

    def _continued(self, prefix: str, responses: Iterator[Response]) -> Iterator[Files]:
        """Yields the keys of a deep listing's responses; after PAGES_AHEAD, it lists the others in ranges."""
        yield from map(_keys_in, islice(responses, PAGES_AHEAD))
        yield from self._side_by_side(self._names_alike(prefix, responses))

    def _side_by_side(self, ranges: Iterable[_Range]) -> Iterator[Files]:
        return chain.from_iterable(in_order(self._begun, ranges, RANGES_AT_ONCE))

    def _begun(self, found: _Range) -> Iterable[Files]:
        """Returns the pages of a range, the first of which are fetched already."""
        listed, prefix = found
        if prefix is None:
            return [listed]
        after = listed.urls[-1] if listed and listed.urls[-1].startswith(prefix) else ""
        pages = self._continued(prefix, self._responses(prefix, after))
        return chain([listed, *islice(pages, PAGES_AHEAD)], pages)

    def _folders(self, prefix: str, depth: int) -> Iterator[_Range]:
        """Yields the folders that lie `depth` levels below `prefix`, and between them the files at higher levels."""
        if not depth:
            yield _Range(Files.of(()), prefix)
            return
        for response in self._responses(prefix, is_deep=False):
            keys = _keys_in(response)
            for folder in (entry["Prefix"] for entry in response.get("CommonPrefixes", ())):
                if num_before := bisect_left(keys.urls, folder):
                    yield _Range(keys[:num_before])
                    keys = keys[num_before:]
                yield from self._folders(folder, depth - 1)
            yield _Range(keys)

    def _names_alike(self, prefix: str, responses: Iterator[Response]) -> Iterator[_Range]:
        """Cuts the rest of a listing into ranges of several pages. It lists the first page of each, and skips on.

        It cuts only among the files of the prefix's own folder. SeaweedFS lists `a/1` before `a.jpg`, and so would
        lose the latter in a listing that starts after the former.
        """
        can_skip = None
        while response := next(responses, None):
            keys = _keys_in(response)
            is_flat = len(keys) > 1 and {*keys.folders} == {prefix.rpartition("/")[0]}
            if is_cut := is_flat and bool(response.get("IsTruncated")):
                can_skip = self._can_skip(prefix, keys.urls) if can_skip is None else can_skip
            if not (is_cut and can_skip):
                yield _Range(keys)
                continue
            first, middle, last = keys.urls[0], keys.urls[len(keys) // 2], keys.urls[-1]
            # One half may span a step as from 0999 to 1000. With a character less, some ten times as many keys agree.
            length = max(len(_common_start(first, middle)), len(_common_start(middle, last))) - 1
            alike = last[: max(length, len(prefix) + 1)]
            yield _Range(keys, alike)
            responses = self._responses(prefix, after=alike + LAST_CHARACTER)

    def _can_skip(self, prefix: str, keys: Sequence[str]) -> bool:
        """Whether the server can begin a listing behind any key, as tried on one of these."""
        response = self._request(Bucket=self._bucket, Prefix=prefix, StartAfter=keys[-2], MaxKeys=1)
        return _keys_in(response).urls == [keys[-1]]

    def _responses(self, prefix: str, after: str = "", *, is_deep: bool = True) -> Iterator[Response]:
        arguments = {"Bucket": self._bucket, "Prefix": prefix} | ({} if is_deep else {"Delimiter": "/"})
        position = {"StartAfter": after} if after else {}
        while True:
            yield (response := self._request(**arguments, **position))
            if not response.get("IsTruncated"):
                return
            position = {"ContinuationToken": response["NextContinuationToken"]}


def split_off_keys(body: bytes) -> tuple[Files, bytes] | None:
    """Returns the objects of a response's XML, and the XML without them; None unless they are plainly written.

    Three searches through the text are many times as fast as an XML parser.
    """
    start, stop = body.find(b"<Contents>"), body.rfind(b"</Contents>") + len(b"</Contents>")
    if not 0 <= start < stop:
        return None
    text, rest = body[start:stop].decode(errors="replace"), body[:start] + body[stop:]
    keys, sizes, etags = _KEY.findall(text), _SIZE.findall(text), _ETAG.findall(text)
    all_keys = "".join(keys)
    is_whole = len(keys) == len(sizes) == len(etags) == text.count("<Contents>")
    if not is_whole or "&" in all_keys or "<CommonPrefixes>" in text:
        return None
    if b"<EncodingType>url<" in rest and ("%" in all_keys or "+" in all_keys):
        keys = [*map(unquote_plus, keys)]
    return Files(keys, [*map(int, sizes)], etags), rest


def _keys_in(response: Response) -> Files:
    entries = response.get("Contents", ())
    parsed: Files | None = response.get(PARSED)
    return parsed or Files.of(
        (each["Key"], int(each["Size"]), each.get("ETag", "").strip('"')) for each in entries
    )


def _common_start(*keys: str) -> str:
    return os.path.commonprefix(keys)  # noqa: RUF071  keys are no paths
