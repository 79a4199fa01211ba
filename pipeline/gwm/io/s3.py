"""An s3fs file system that applies gwm's retries (`retries.py`) to every request, whoever makes it.

After each response, botocore's event `needs-retry` asks when to send the request again. The body is streamed after
that, so if it breaks off, `storage.py` reads it again.
"""

import time
from contextlib import suppress
from datetime import datetime
from typing import Any
from xml.etree import ElementTree

import s3fs
from botocore.exceptions import ClientError

from gwm.io.retries import seconds_to_wait
from gwm.io.storage_errors import server_code

OPTIONS: dict[str, Any] = {
    "use_listings_cache": False,  # workers and other machines write while we look
    # Read ahead: a clip or a training frame is a small part of its file. S3 takes no smaller parts in writing.
    "default_block_size": 5 * 2**20,
    "max_concurrency": 1,  # otherwise s3fs asks for a file's size before it reads it
    "config_kwargs": {
        "connect_timeout": 5,
        "read_timeout": 60,
        "request_checksum_calculation": "when_required",  # Google's server and others refuse a checksum at the end
        "retries": {"mode": "standard", "total_max_attempts": 1},
    },
}


class PatientS3(s3fs.S3FileSystem):  # type: ignore[misc]
    """The s3:// file system with gwm's retries. Each process and thread has its own instance."""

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
        page = await self._call_s3("list_objects_v2", Bucket=bucket, Prefix=prefix, MaxKeys=1)
        return next((str(entry["Key"]) for entry in page.get("Contents", ())), None)


def _parse_keys(response_dict: dict[str, Any], customized_response_dict: dict[str, Any], **_: Any) -> None:
    """Parses the objects in a ListObjectsV2 page, and leaves the rest to botocore's ten times slower parser."""
    try:
        page = ElementTree.fromstring(response_dict["body"])  # noqa: S314  as botocore does
    except ElementTree.ParseError:
        return
    space = page.tag[: page.tag.find("}") + 1]
    if objects := page.findall(f"{space}Contents"):
        customized_response_dict["Contents"] = [
            {
                "Key": each.findtext(f"{space}Key", ""),
                "Size": int(each.findtext(f"{space}Size") or 0),
                "ETag": each.findtext(f"{space}ETag", ""),
                "LastModified": datetime.fromisoformat(each.findtext(f"{space}LastModified") or "1970-01-01"),
            }
            for each in objects
        ]
        page[:] = [each for each in page if each.tag != f"{space}Contents"]
        response_dict["body"] = ElementTree.tostring(page)


def _delay_s(
    response: Any, caught_exception: Any, attempts: int, endpoint: Any, request_dict: Any, **_: Any
) -> float | None:
    """Returns the seconds until botocore should send a request again, or None if it should not retry."""
    error = caught_exception or ClientError(response[1], "request")
    if server_code(error) == "NoSuchUpload":  # the whole upload begins anew
        return None
    first_answer_s = request_dict["context"].setdefault("first_answer_s", time.monotonic())
    return seconds_to_wait(endpoint.host, error, attempts - 1, time.monotonic() - first_answer_s)
