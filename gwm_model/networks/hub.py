"""Downloads weights from the Hugging Face hub. Cached weights of a pinned commit need no request."""

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from gwm_model.config import BACKBONE_VARIABLE, CONFIG_FILE, MOBILENET, WEIGHTS_FILE, BackboneConfig
from gwm_model.errors import first_line
from gwm_model.networks.dinov2 import SIZES, TRAINED_ON
from gwm_model.networks.weights import LOGGER

HUB_FILE = "model.safetensors"
"""The name of the weights file in a Hugging Face repository."""
TIMM_FILES = (HUB_FILE, "open_clip_model.safetensors")
"""The names under which timm looks for safetensors weights."""
MOBILENET_REVISION = "96f46a1c52932f27492dff66c72378eb99b443a7"
COMMIT = re.compile(r"[0-9a-f]{40}")
MAX_ANSWER_WAIT_S = 300
"""The hub must answer within HF_HUB_ETAG_TIMEOUT, which is 10 s by default, but at most within this time."""


def hub_file(repository: str, filename: str, revision: str) -> str:
    """Returns the path of a repository's file in the cache, downloading it if necessary. Raises OSError.

    A branch or a tag may have moved, so the hub is asked about it; if it does not answer, the cached file serves.
    """
    from huggingface_hub import hf_hub_download

    cached = _cached_file(repository, filename, revision)
    if cached and COMMIT.fullmatch(revision):
        return cached
    if not cached:
        LOGGER.warning("gwm: downloading %s of %s from the Hugging Face hub.", filename, repository)
    try:
        _ask_hub(repository, filename, revision)
    except OSError as error:
        if not cached:
            raise
        LOGGER.warning("gwm: the cached copy of %s is used: %s.", repository, first_line(error))
        return cached
    with _as_os_error("the download broke off"):
        return hf_hub_download(repository, filename, revision=revision)


def published_dinov2(name: str) -> str:
    """Returns the path of DINOv2's weights, downloading them unless cached. Raises OSError if that fails."""
    size = SIZES[name.removesuffix(TRAINED_ON)]
    return cached_dinov2(name) or hub_file(size.repository, HUB_FILE, size.revision)


def cached_dinov2(name: str) -> str | None:
    """Returns the path of DINOv2's weights in the Hugging Face cache (pinned revision or timm's copy), or None."""
    architecture = name.removesuffix(TRAINED_ON)
    size = SIZES[architecture]
    pinned = _cached_file(size.repository, HUB_FILE, size.revision)
    return pinned or _cached_file(f"timm/{architecture}{TRAINED_ON}", HUB_FILE, "main")


def cached_timm_weights(repository: str) -> str | None:
    """Returns the path of a timm backbone's weights in the cache, or None if they are not there."""
    for filename in TIMM_FILES:
        if cached := _cached_file(repository, filename, "main"):
            return cached
    return None


def published_mobilenet() -> str:
    """Returns the path of MobileNetV3's weights, downloading them unless cached. Raises OSError if that fails."""
    return hub_file(f"timm/{MOBILENET}", HUB_FILE, MOBILENET_REVISION)


def fetch_segmenter(name: str, revision: str | None = None) -> Path:
    """Downloads a segmenter from the Hugging Face hub unless it is cached; returns its folder in the cache.

    ValueError if there is no such repository, or it cannot be reached and is not in the cache.
    """
    from huggingface_hub.errors import HFValidationError

    try:
        folder = Path(hub_file(name, CONFIG_FILE, revision or "main")).parent
        hub_file(name, WEIGHTS_FILE, revision=folder.name)  # the folder is called like the commit
    except (HFValidationError, OSError) as error:
        raise ValueError(
            f"{name} is neither a local folder nor a gwm model on the Hugging Face hub: {first_line(error)}."
        ) from error
    return folder


def reach_hub(repository: str) -> None:
    """Announces the download of a timm backbone unless it is cached. Raises OSError if the hub does not answer."""
    if cached_timm_weights(repository) is None:
        LOGGER.warning("gwm: downloading %s from the Hugging Face hub.", repository)
        _ask_hub(repository, HUB_FILE, "main")


def _cached_file(repository: str, filename: str, revision: str) -> str | None:
    from huggingface_hub import try_to_load_from_cache

    path = try_to_load_from_cache(repository, filename, revision=revision)
    return path if isinstance(path, str) else None


def _ask_hub(repository: str, filename: str, revision: str) -> None:
    """Raises OSError if the hub does not answer. Its client would try again for minutes."""
    from huggingface_hub import constants, get_hf_file_metadata, hf_hub_url
    from huggingface_hub.errors import HfHubHTTPError

    url = hf_hub_url(repository, filename, revision=revision)
    # An error is an answer too: timm knows other names of the file, and the client tries again if the hub is busy.
    with _as_os_error("the hub does not answer"), suppress(HfHubHTTPError):
        get_hf_file_metadata(url, timeout=min(constants.HF_HUB_ETAG_TIMEOUT, MAX_ANSWER_WAIT_S))


@contextmanager
def _as_os_error(problem: str) -> Iterator[None]:
    """Converts the errors of the hub's HTTP client, whose classes depend on its version, to ConnectionError."""
    try:
        yield
    except OSError:
        raise
    except Exception as error:
        raise ConnectionError(f"{problem}: {first_line(error)}") from None


def not_downloaded(name: str, repository: str, revision: str, error: OSError) -> ValueError:
    """Returns the error for a failed download, which names the file to fetch by hand."""
    from huggingface_hub import hf_hub_url

    is_default = name.removesuffix(TRAINED_ON) == BackboneConfig().name.removesuffix(TRAINED_ON)
    return ValueError(
        f"The weights of {name} are not in the cache of the Hugging Face hub, and cannot be downloaded "
        f"({first_line(error.__cause__ or error)}): fetch {hf_hub_url(repository, HUB_FILE, revision=revision)} where "
        f"there is a network, and name the file in {BACKBONE_VARIABLE if is_default else 'backbone.weights'}."
    )
