"""Downloads and reads third-party weights (safetensors and torch checkpoints) without running any of their code."""

import hashlib
import logging
import re
import socket
import sys
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from http.client import HTTPException, InvalidURL
from pathlib import Path
from pickle import UnpicklingError
from queue import Empty, SimpleQueue
from threading import Thread
from urllib.error import HTTPError, URLError
from urllib.parse import urlsplit
from urllib.request import urlopen

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor

from gwm_model.errors import first_line

REMOTE = ("http://", "https://")
RETRY_WAITS_S = (1.0, 3.0, 10.0, 30.0)
MAX_SILENCE_S = 20.0
"""An attempt to download a file fails if the server sends nothing for this long."""
IMPATIENT_SILENCE_S = 5.0
"""The same for a caller that can do without the file."""
_is_impatient = ContextVar("is_impatient", default=False)
LOGGER = logging.getLogger("gwm.downloads")
PICKLED = "holds pickled objects other than tensors, which are never loaded"
PROBLEMS: Mapping[type[Exception], str] = {
    SafetensorError: "is not a readable safetensors file; it may be cut off",
    UnpicklingError: f"is no checkpoint, or {PICKLED}",
    Exception: "is not a readable torch checkpoint; it may be cut off",
}
"""Error messages by the exception of a reader; torch raises all kinds of errors when it unpickles noise."""


class WeightsError(ValueError):
    """The weights cannot be used; the message says what the file looks like."""

    fits: str | None = None
    """The name of the other RAFT variant, if the weights belong to that one."""


def fetched(url: str) -> Path:
    """Returns the local path of a URL's file, downloaded once into torch's hub folder. Raises OSError on failure."""
    name = f"{hashlib.sha256(url.encode()).hexdigest()[:16]}{Path(urlsplit(url).path).suffix}"
    path = Path(torch.hub.get_dir()) / "checkpoints" / name
    return download(url, path)


def download(url: str, path: Path, hash_prefix: str | None = None) -> Path:
    """Downloads a file unless it is there, and prints nothing to stdout. Raises OSError.

    A busy or silent server and a broken connection are tried again.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    waits_s = iter(() if _is_impatient.get() else RETRY_WAITS_S)
    address = urlsplit(url)  # its other parts may hold secrets
    while not path.exists():
        LOGGER.warning("gwm: downloading %s from %s.", Path(address.path).name, address.hostname)
        try:
            with limited_silence():
                if _is_impatient.get():
                    _check_answers(url)
                torch.hub.download_url_to_file(url, str(path), hash_prefix, progress=sys.stderr.isatty())
        except InvalidURL:  # its message would quote a part of a password
            raise OSError("the address must have a valid port, and no space, user or password") from None
        except (OSError, HTTPException, RuntimeError) as error:  # the last for a wrong hash
            if not _may_pass(error) or (wait_s := next(waits_s, None)) is None:
                raise error if isinstance(error, OSError) else OSError(str(error)) from None
            LOGGER.warning("gwm: the download failed (%s), and is tried again.", first_line(error))
            time.sleep(wait_s)
    return path


@contextmanager
def impatient_downloads() -> Iterator[None]:
    """Makes `download` give up within seconds, and after its first attempt."""
    token = _is_impatient.set(True)
    try:
        yield
    finally:
        _is_impatient.reset(token)


def _check_answers(url: str) -> None:
    """Raises OSError unless a server answers soon. A socket's timeout holds anew for each of a host's addresses."""
    outcome = SimpleQueue[Exception | None]()

    def ask() -> None:
        try:
            urlopen(url).close()  # noqa: S310  only http and https get here
        except Exception as error:
            outcome.put(error)
        else:
            outcome.put(None)

    Thread(target=ask, daemon=True).start()
    try:
        failure = outcome.get(timeout=IMPATIENT_SILENCE_S)
    except Empty:
        raise TimeoutError("the server does not answer") from None
    if failure is not None:
        raise failure


@contextmanager
def limited_silence() -> Iterator[None]:
    """Gives new sockets a timeout. torch.hub takes none, and would wait for a silent server for ever."""
    previous_s = socket.getdefaulttimeout()
    socket.setdefaulttimeout(previous_s or (IMPATIENT_SILENCE_S if _is_impatient.get() else MAX_SILENCE_S))
    try:
        yield
    finally:
        socket.setdefaulttimeout(previous_s)


def _may_pass(error: Exception) -> bool:
    if isinstance(error, HTTPError):
        error.close()
        return error.code in (408, 429) or error.code >= 500
    cause = error.reason if isinstance(error, URLError) else error
    return isinstance(cause, ConnectionResetError | TimeoutError | HTTPException | RuntimeError)


def read_weights(weights: str) -> dict[str, Tensor]:
    """Reads a checkpoint from a path or an http(s) URL, and returns its tensors by name, on the CPU.

    Raises OSError if a download fails, and WeightsError if the file is not a checkpoint; such a download is deleted.
    """
    if not weights.startswith(REMOTE):
        return _read_file(Path(weights).expanduser())
    path = fetched(weights)
    try:
        return _read_file(path)
    except WeightsError:
        path.unlink()
        raise


def renamed(weights: Mapping[str, Tensor], substitutions: Iterable[tuple[str, str]]) -> dict[str, Tensor]:
    """Applies regex substitutions to the names of weights, one after another."""
    for pattern, replacement in substitutions:
        weights = {re.sub(pattern, replacement, name): tensor for name, tensor in weights.items()}
    return dict(weights)


def _read_file(path: Path) -> dict[str, Tensor]:
    if path.is_dir():
        raise WeightsError(f"weights '{path}' is a folder; give the checkpoint file")
    if not path.is_file():
        raise WeightsError(f"No such weights file: {path}")
    with path.open("rb") as file:
        head = file.read(64)
    if head.startswith(b"version https://git-lfs"):
        raise WeightsError(
            f"weights '{path}' is a Git LFS pointer, not the checkpoint itself: fetch it with git lfs pull"
        )
    if head.lstrip()[:1] == b"<":
        raise WeightsError(f"weights '{path}' is a web page, not a checkpoint: download the file again")
    with weights_errors(str(path)):
        is_torch = path.suffix != ".safetensors"
        state = torch.load(path, map_location="cpu", weights_only=True) if is_torch else load_file(path)
    for wrapper in ("model", "state_dict", "teacher"):
        if isinstance(state, Mapping) and isinstance(state.get(wrapper), Mapping):
            state = state[wrapper]
    if not isinstance(state, Mapping):
        raise WeightsError(f"weights '{path}' hold no plain mapping of names to tensors")
    return {str(name): value for name, value in state.items() if isinstance(value, Tensor)}


@contextmanager
def weights_errors(where: str) -> Iterator[None]:
    """Converts exceptions from reading a checkpoint into WeightsError, except for OSError."""
    try:
        yield
    except OSError:
        raise
    except Exception as error:
        problem = next(text for kind, text in PROBLEMS.items() if isinstance(error, kind))
        raise WeightsError(f"weights '{where}' {problem}") from error
