"""s3fs with our retries (pipeline/gwm/io/retries.py) of each request, whoever makes it.

botocore asks after each answer, by its event `needs-retry`, when to send the request again. A body comes after that:
where one breaks off, io/storage.py reads it again.
"""

import time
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
    """The file system of s3:// for this process and thread."""

    retries = 1  # tries of s3fs itself

    async def set_session(self, *given: Any, **named: Any) -> Any:
        """The client of botocore, for which s3fs asks before each request."""
        client = await super().set_session(*given, **named)
        client.meta.events.register("needs-retry.s3", _delay_s, unique_id="gwm")
        # With the star, this comes before botocore's search for an error, which would parse the whole page again.
        client.meta.events.register("before-parse.*.ListObjectsV2", _parse_keys, unique_id="gwm-keys")
        return client

    def mkdir(self, path: str, **_: Any) -> None:
        """Nothing: a bucket has no folders, and s3fs would make a bucket that is missing."""


def _parse_keys(response_dict: dict[str, Any], customized_response_dict: dict[str, Any], **_: Any) -> None:
    """Takes the objects out of a page of keys, and leaves the rest to botocore, whose parser is ten times as slow."""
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
    """Seconds until a request is sent again; None where its answer stands."""
    error = caught_exception or ClientError(response[1], "request")
    if server_code(error) == "NoSuchUpload":  # the whole upload begins anew
        return None
    first_answer_s = request_dict["context"].setdefault("first_answer_s", time.monotonic())
    return seconds_to_wait(endpoint.host, error, attempts - 1, time.monotonic() - first_answer_s)
