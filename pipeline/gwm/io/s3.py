"""An s3fs file system that applies gwm's retries (`retries.py`) to every request, whoever makes it.

After each response, botocore's event `needs-retry` asks when to send the request again. The body is streamed after
that, so if it breaks off, `storage.py` reads it again.
"""

import os
import time
from contextlib import suppress
from contextvars import ContextVar
from typing import Any

import s3fs
from botocore.exceptions import ClientError
from fsspec.asyn import sync

from gwm.io.retries import seconds_to_wait
from gwm.io.s3_listing import PARSED, split_off_keys
from gwm.io.storage_errors import server_code

OPTIONS: dict[str, Any] = {
    "use_listings_cache": False,  # workers and other machines write while we look
    # Read ahead: a clip or a training frame is a small part of its file. S3 takes no smaller parts in writing.
    "default_block_size": 5 * 2**20,
    "max_concurrency": 1,  # otherwise s3fs asks for a file's size before it reads it
    "config_kwargs": {
        # Threads share one client. With the usual ten, six of a training's sixteen readers would always wait.
        "max_pool_connections": 64,
        "connect_timeout": 5,
        "read_timeout": 60,
        "request_checksum_calculation": "when_required",  # Google's server and others refuse a checksum at the end
        "retries": {"mode": "standard", "total_max_attempts": 1},
    },
}

_is_own_listing = ContextVar("is_own_listing", default=False)


class PatientS3(s3fs.S3FileSystem):  # type: ignore[misc]
    """The s3:// file system with gwm's retries. Each process has one instance, which its threads share.

    Its own requests pass on `req_kw`, which names the payer of a requester-pays bucket: s3fs before 2026.9 does not.
    """

    retries = 1  # tries of s3fs itself

    async def set_session(self, *given: Any, **named: Any) -> Any:
        """Returns the botocore client with gwm's retry and parsing hooks. s3fs calls this before each request."""
        client = await super().set_session(*given, **named)
        client.meta.events.register("needs-retry.s3", _delay_s, unique_id="gwm")
        # With the star, this comes before botocore's search for an error, which would parse the whole page again.
        client.meta.events.register("before-parse.*.ListObjectsV2", _parse_keys, unique_id="gwm-keys")
        return client

    def mkdir(self, path: str, **_: Any) -> None:
        """Does nothing: a bucket has no folders, and s3fs would create a missing bucket."""

    def list_page(self, **arguments: Any) -> Any:
        """Makes one call of ListObjectsV2 for `S3Listing`."""

        async def listed() -> Any:
            _is_own_listing.set(True)  # for this call's task alone
            return await self._call_s3("list_objects_v2", **arguments, **self.req_kw)

        return sync(self.loop, listed)

    def isdir(self, path: str) -> bool:
        """Whether a bucket is there, or a key below a folder. s3fs would list the whole folder to find that out."""
        bucket, key, _ = self.split_path(self._strip_protocol(path).strip("/"))
        with suppress(FileNotFoundError):
            page = self.list_page(Bucket=bucket, Prefix=key and f"{key}/", Delimiter="/", MaxKeys=1)
            return not key or any(map(page.get, (PARSED, "Contents", "CommonPrefixes", "IsTruncated")))
        return False

    async def _info(self, path: str, *given: Any, **named: Any) -> Any:
        """Describes a file or a folder, also under a policy that grants only a prefix.

        s3fs first asks for an object with the folder's name, which lies outside that prefix. A server may also refuse
        to say that an object inside it is missing. In both cases, a listing tells what is there.
        """
        try:
            return await super()._info(path, *given, **named)
        except PermissionError:
            bucket, key, _ = self.split_path(self._strip_protocol(path))
            if not key or await self._is_listed(bucket, key):
                raise
        if await self._first_key(bucket, f"{key}/") is None:
            raise FileNotFoundError(path)
        return {"name": f"{bucket}/{key}", "type": "directory", "size": 0}

    async def _cat_file(self, path: str, *given: Any, **named: Any) -> Any:
        """Reads a file. One that is missing raises FileNotFoundError, even if the server only denies access to it."""
        try:
            return await super()._cat_file(path, *given, **named)
        except PermissionError:
            with suppress(PermissionError):
                await self._info(path)
            raise

    async def _is_listed(self, bucket: str, key: str) -> bool:
        """Whether a listing shows this object. It is denied for the name of a granted prefix."""
        with suppress(PermissionError):
            return await self._first_key(bucket, key) == key
        return False

    async def _first_key(self, bucket: str, prefix: str) -> str | None:
        arguments = {"Bucket": bucket, "Prefix": prefix, "MaxKeys": 1, **self.req_kw}
        page = await self._call_s3("list_objects_v2", **arguments)
        while page.get("IsTruncated") and not page.get("Contents"):
            token = page["NextContinuationToken"]
            page = await self._call_s3("list_objects_v2", **arguments, ContinuationToken=token)
        return next((str(entry["Key"]) for entry in page.get("Contents", ())), None)


_of_parents: list[PatientS3] = []
"""In a forked process, such as a DataLoader's worker, the clients that it has inherited. fsspec drops them there, and
collecting one would close connections on the parent's event loop, with tracebacks. So they stay, unused."""


def _keep_clients() -> None:
    _of_parents.extend(
        each for each in [*PatientS3._cache.values()] if not any(each is kept for kept in _of_parents)
    )


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_keep_clients)


def _parse_keys(response_dict: dict[str, Any], customized_response_dict: dict[str, Any], **_: Any) -> None:
    """Takes the objects out of a response to `list_page` before botocore parses it. s3fs needs its own as they are."""
    if _is_own_listing.get() and (parsed := split_off_keys(response_dict["body"])):
        customized_response_dict[PARSED], response_dict["body"] = parsed


def _delay_s(
    response: Any, caught_exception: Any, attempts: int, endpoint: Any, request_dict: Any, **_: Any
) -> float | None:
    """Returns the seconds until botocore should send a request again, or None if it should not retry."""
    error = caught_exception or ClientError(response[1], "request")
    if server_code(error) == "NoSuchUpload":  # the whole upload begins anew
        return None
    first_answer_s = request_dict["context"].setdefault("first_answer_s", time.monotonic())
    return seconds_to_wait(endpoint.host, error, attempts - 1, time.monotonic() - first_answer_s)
