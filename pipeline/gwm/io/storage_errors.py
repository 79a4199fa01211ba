"""Converts the exceptions of file systems into error messages that a user can act on."""

import contextlib
import errno
from collections.abc import Iterator
from http import HTTPStatus
from itertools import islice
from typing import Any

from gwm.common.console import without_secrets
from gwm.common.errors import GwmError, causes_of, missing_package
from gwm_model.errors import first_line

_BY_ERRNO = {
    errno.ENOSPC: "Cannot write {url}: the disk is full.",
    errno.EDQUOT: "Cannot write {url}: the disk quota is used up.",
    errno.EFBIG: "Cannot write {url}: the file is larger than this disk or a limit allows.",
    errno.EROFS: "Cannot write {url}: the file system is read-only.",
    errno.ENOTDIR: "Cannot use {url}: a part of the path is a file, not a folder.",
    errno.EISDIR: "Cannot use {url}: it is a folder, not a file.",
    errno.ENAMETOOLONG: "Cannot use {url}: its name or its path is longer than the system allows.",
    errno.ELOOP: "There is no {url}: its link leads back to itself.",
    errno.EIO: "Cannot use {url}: its disk has an error.",
}

ARCHIVED = "InvalidObjectState"
"""The code with which S3 refuses to send an object that lies in Glacier."""
_BUSY = "The storage server of {url} is overloaded or out of order: try again later."

_BY_CODE = {
    **dict.fromkeys(("SlowDown", "ServiceUnavailable", "InternalError", "500", "502", "503", "504"), _BUSY),
    "NoSuchBucket": "There is no bucket for {url}.",
    "NoSuchKey": "There is no {url}.",
    ARCHIVED: "Access denied to {url}: it is archived, and must be restored first.",
    "400": "The storage server refuses a request for {url} without saying why: most often, the session token has "
    "expired. Sign in again.",
    "404": "There is no {url}.",
    "InvalidAccessKeyId": "The server does not know the access key used for {url}: check AWS_ACCESS_KEY_ID.",
    "SignatureDoesNotMatch": "The secret key used for {url} is wrong: check AWS_SECRET_ACCESS_KEY.",
    "ExpiredToken": "The session token used for {url} has expired: sign in again.",
    "InvalidBucketName": "{url} is not a valid bucket name.",
    "AuthorizationHeaderMalformed": "The region for {url} is wrong: set AWS_REGION or AWS_DEFAULT_REGION.",
    "PermanentRedirect": "The region for {url} is wrong: set AWS_REGION or AWS_DEFAULT_REGION.",
}

REPLACED = "FileExpired"
"""The name of s3fs's exception for a file that was replaced after it was opened."""
_BY_TYPE = {
    "OfflineModeIsEnabled": "{url} is on the Hugging Face hub, and HF_HUB_OFFLINE is set: unset it, or copy the files.",
    "ConnectError": "Cannot reach the storage server of {url}: check its address and the network.",
    "NoCredentialsError": "No credentials for {url}: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, "
    "or AWS_PROFILE (FSSPEC_S3_ANON=true reads public buckets without any).",
    "PartialCredentialsError": "The credentials for {url} are incomplete: AWS_ACCESS_KEY_ID and "
    "AWS_SECRET_ACCESS_KEY belong together.",
    "ProfileNotFound": "The credentials profile named in AWS_PROFILE does not exist (needed for {url}).",
    "TokenRetrievalError": "The single sign-on session for {url} has expired: sign in again.",
    "EndpointConnectionError": "Cannot reach the storage server of {url}: "
    "check AWS_ENDPOINT_URL and the network.",
    "ConnectTimeoutError": "Cannot reach the storage server of {url}: the connection timed out.",
    "ReadTimeoutError": "The storage server of {url} stopped answering.",
    "SSLError": "Cannot reach the storage server of {url}: its certificate is not accepted.",
    "ConnectionClosedError": "The storage server of {url} closed the connection.",
    "ClientPayloadError": "The storage server of {url} closed the connection.",
    "ClientConnectionError": "Cannot reach the server of {url}.",  # aiohttp, and so the next two
    "ClientResponseError": "The server of {url} refuses to send it.",
    "InvalidURL": "{url} is not a valid address.",
    "ConnectionError": "The connection to the storage server of {url} broke.",
    "TimeoutError": "The storage server of {url} stopped answering.",
    "ParamValidationError": "{url} is not a valid bucket or object name.",
    "InvalidEndpointURLError": "AWS_ENDPOINT_URL is not a valid address (needed for {url}).",
    REPLACED: "{url} was replaced while it was read.",
}

_BY_STATUS = {
    401: "The server does not accept the credentials used for {url}: sign in again.",
    403: "Access denied to {url}.",
}
"""Error messages by HTTP status, for servers that give no error code, such as Google's."""

_OWN_CODES = frozenset({"", "403", "AccessDenied", "AllAccessDisabled", "Forbidden", ARCHIVED})
"""The S3 codes of a PermissionError that may concern only one file. Other codes mean that the credentials are wrong."""
_OWN_ERRNO = frozenset({errno.ELOOP, errno.EIO, errno.ENAMETOOLONG, errno.ENOTDIR, errno.EISDIR})

DISK_ERRORS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EROFS})
"""The errno values that only this machine's disk can cause."""


@contextlib.contextmanager
def explained(url: str) -> Iterator[None]:
    """Turns a storage error that a user can act on into a GwmError; others pass unchanged."""
    try:
        yield
    except GwmError:
        raise
    except Exception as error:
        sentence = explain(error, url)
        if sentence is None:
            raise
        raise GwmError(sentence) from error


def explain(error: BaseException, url: str) -> str | None:
    """Returns the error message for a storage error, or None if the error is not a known one."""
    template = (
        _BY_CODE.get(server_code(error))
        or _template_by_type(error)
        or _BY_STATUS.get(server_status(error) or 0)
    )
    return None if template is None else template.format(url=without_secrets(url))


def is_about_one_file(error: BaseException | None) -> bool:
    """Whether an error concerns only one file: it is missing, forbidden or archived, or its disk has a read error.

    Wrong credentials can look the same, because a server does not say why it refuses a request for a file's size.
    """
    if error is None:
        return False
    if isinstance(error, PermissionError):
        return server_code(error) in _OWN_CODES
    is_misnamed = type(error).__name__ == "ParamValidationError" or server_code(error) == "InvalidBucketName"
    if is_misnamed or server_status(error) == HTTPStatus.FORBIDDEN:
        return True
    return isinstance(error, FileNotFoundError) or (isinstance(error, OSError) and error.errno in _OWN_ERRNO)


def is_away(error: BaseException | None) -> bool:
    """Whether an error says that a file is not there or archived, or that its disk does not answer. All may pass."""
    if isinstance(error, FileNotFoundError | NotADirectoryError):
        return True
    return isinstance(error, OSError) and (error.errno == errno.EIO or server_code(error) == ARCHIVED)


def was_replaced(error: BaseException | None) -> bool:
    """Whether an error says that a file was replaced while it was read."""
    return type(error).__name__ == REPLACED


def server_code(error: BaseException) -> str:
    """Returns the error code of an S3 response, even if s3fs wrapped it; "" for any other error."""
    return str(_answer(error).get("Error", {}).get("Code", ""))


def server_status(error: BaseException) -> int | None:
    """Returns the HTTP status of an error, whichever client raised it, or None if the server did not respond."""
    status = _answer(error).get("ResponseMetadata", {}).get("HTTPStatusCode")
    response = getattr(error, "response", None)
    of_client = error.status if hasattr(error, "status") else getattr(error, "code", None)
    for found in (status, of_client, getattr(response, "status_code", None)):
        if isinstance(found, int):
            return found
    # gcsfs has the status only in its message.
    return HTTPStatus.FORBIDDEN if type(error) is OSError and str(error).startswith("Forbidden: ") else None


def _answer(error: BaseException) -> dict[str, Any]:
    for candidate in islice(causes_of(error), 2):  # a deeper response may be that of another request
        response = getattr(candidate, "response", None)
        if isinstance(response, dict):
            return response
    return {}


def _template_by_type(error: BaseException) -> str | None:
    if isinstance(error, ImportError):
        return (
            missing_package(error) or f"{{url}} needs a package that is not installed: {first_line(error)}."
        )
    if isinstance(error, PermissionError):
        return "Access denied to {url}."
    if isinstance(error, FileNotFoundError):
        return "There is no {url}."
    if isinstance(error, OSError) and error.errno in _BY_ERRNO:
        return _BY_ERRNO[error.errno]
    if isinstance(error, ValueError) and "Invalid endpoint" in str(error):
        return _BY_TYPE["InvalidEndpointURLError"]
    names = [kind.__name__ for kind in type(error).__mro__]
    return next((_BY_TYPE[name] for name in names if name in _BY_TYPE), None)
