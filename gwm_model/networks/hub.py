"""Downloads the weights of backbones from the Hugging Face hub; those of DINOv2 at a pinned revision."""

from gwm_model.config import BACKBONE_VARIABLE, BackboneConfig
from gwm_model.errors import first_line
from gwm_model.networks.dinov2 import SIZES, TRAINED_ON

HUB_FILE = "model.safetensors"
"""The name of the weights file in a Hugging Face repository."""


def published_dinov2(name: str) -> str:
    """Returns the path of DINOv2's weights, downloading them unless cached. Raises OSError if that fails."""
    from huggingface_hub import hf_hub_download

    if cached := cached_dinov2(name):
        return cached
    size = SIZES[name.removesuffix(TRAINED_ON)]
    reach_hub(size.repository, size.revision)
    return hf_hub_download(size.repository, HUB_FILE, revision=size.revision)


def cached_dinov2(name: str) -> str | None:
    """Returns the path of DINOv2's weights in the Hugging Face cache (pinned revision or timm's copy), or None."""
    from huggingface_hub import try_to_load_from_cache

    architecture = name.removesuffix(TRAINED_ON)
    size = SIZES[architecture]
    for repository, revision in (
        (size.repository, size.revision),
        (f"timm/{architecture}{TRAINED_ON}", "main"),
    ):
        if isinstance(path := try_to_load_from_cache(repository, HUB_FILE, revision=revision), str):
            return path
    return None


def reach_hub(repository: str, revision: str = "main") -> None:
    """Raises OSError at once if weights are not cached and the hub is unreachable; timm would take a minute to fail."""
    from huggingface_hub import get_hf_file_metadata, hf_hub_url, try_to_load_from_cache
    from huggingface_hub.errors import HfHubHTTPError

    if try_to_load_from_cache(repository, HUB_FILE, revision=revision):
        return
    try:
        get_hf_file_metadata(hf_hub_url(repository, HUB_FILE, revision=revision))
    except HfHubHTTPError:
        return  # it answers: timm knows other names of the file, and tries again where the hub is busy
    except OSError:
        raise
    except Exception as error:  # of its HTTP client
        raise ConnectionError(first_line(error)) from error


def not_downloaded(name: str, repository: str, revision: str, error: OSError) -> ValueError:
    """Returns the error for a failed download, which names the file to fetch by hand."""
    from huggingface_hub import hf_hub_url

    is_default = name.removesuffix(TRAINED_ON) == BackboneConfig().name.removesuffix(TRAINED_ON)
    return ValueError(
        f"The weights of {name} are not in the cache of the Hugging Face hub, and cannot be downloaded "
        f"({first_line(error.__cause__ or error)}): fetch {hf_hub_url(repository, HUB_FILE, revision=revision)} where "
        f"there is a network, and name the file in {BACKBONE_VARIABLE if is_default else 'backbone.weights'}."
    )
