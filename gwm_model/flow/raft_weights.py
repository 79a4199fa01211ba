"""RAFT checkpoints, torchvision's own and the original code's, read strictly into torchvision's networks.

The original checkpoints (princeton-vl/RAFT) hold the same tensors under other names: a `module.` prefix,
`fnet` and `cnet` for the encoders, `gru` for the recurrent block, and every projection's norm stored twice, as `norm3`
and as `downsample.1`.
"""

import hashlib
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Literal

import torch
from torch import Tensor, nn
from torchvision.models import get_model, get_model_weights

from gwm_model.config import RAFT_VARIABLE
from gwm_model.errors import first_line
from gwm_model.networks.weights import REMOTE, WeightsError, download, fetched, read_weights, renamed

RaftName = Literal["raft_large", "raft_small"]

_PRINCETON_NAMES = (
    (r"^module\.", ""),
    (r"^fnet\.", "feature_encoder."),
    (r"^cnet\.", "context_encoder."),
    (r"^(feature_encoder|context_encoder)\.conv1\.", r"\1.convnormrelu.0."),
    (r"^(feature_encoder|context_encoder)\.norm1\.", r"\1.convnormrelu.1."),
    (r"^(feature_encoder|context_encoder)\.conv2\.", r"\1.conv."),
    (r"(\.layer\d\.\d)\.conv(\d)\.", r"\1.convnormrelu\2.0."),
    (r"(\.layer\d\.\d)\.norm3\.", r"\1.downsample.1."),
    (r"(\.layer\d\.\d)\.norm(\d)\.", r"\1.convnormrelu\2.1."),
    (r"^update_block\.encoder\.convc(\d)\.", r"update_block.motion_encoder.convcorr\1.0."),
    (r"^update_block\.encoder\.convf(\d)\.", r"update_block.motion_encoder.convflow\1.0."),
    (r"^update_block\.encoder\.conv\.", "update_block.motion_encoder.conv.0."),
    (r"^update_block\.gru\.conv([zrq])([12])\.", r"update_block.recurrent_block.convgru\2.conv\1."),
    (r"^update_block\.gru\.conv([zrq])\.", r"update_block.recurrent_block.convgru1.conv\1."),
    (r"^update_block\.mask\.0\.", "mask_predictor.convrelu.0."),
    (r"^update_block\.mask\.2\.", "mask_predictor.conv."),
)


def load_raft_network(name: RaftName, weights: str) -> nn.Module:
    """Returns torchvision's RAFT network with its weights loaded.

    `weights`: `pretrained` (what GWM_RAFT_WEIGHTS names, or else torchvision's default), a torchvision weights name
    such as `C_T_V2`, or a path or an http(s) URL to a checkpoint, `.pth` (read without running any of its code) or
    `.safetensors`. Raises WeightsError for weights that do not fit.
    """
    variable = os.environ.get(RAFT_VARIABLE) if weights == "pretrained" else None
    try:
        return _loaded(name, variable or weights)
    except WeightsError as error:
        if variable:
            error.args = (f"{RAFT_VARIABLE}: {error}",)
        raise


def network_of(weights: str) -> RaftName:
    """Returns the name of the RAFT variant that a checkpoint fits. Raises WeightsError if it fits neither."""
    state = renamed(_read_state("raft_large", weights), _PRINCETON_NAMES)
    name = _fitting(state)
    if name is None:
        raise WeightsError(f"weights {weights!r} do not fit: {_looks_like(state, None)}")
    return name


def _loaded(name: RaftName, weights: str) -> nn.Module:
    network: nn.Module = get_model(name, weights=None)
    state = renamed(_read_state(name, weights), _PRINCETON_NAMES)
    problem = _mismatch(state, network.state_dict())
    if problem:
        fits = _fitting(state)
        details = "" if fits else f" ({problem})"
        error = WeightsError(f"weights {weights!r} do not fit {name}: {_looks_like(state, fits)}{details}")
        error.fits = fits
        raise error
    network.load_state_dict(state)
    return network


def downloaded_checkpoint(name: RaftName, weights: str) -> Path | None:
    """Downloads named or remote weights unless cached; returns their path, or None for a local file. Raises OSError."""
    weights = _with_variable(weights)
    if url := _published_url(name, weights):
        return _downloaded(url)
    return fetched(weights) if weights.startswith(REMOTE) else None


def named_checkpoint(weights: str) -> Path | None:
    """Returns the local file that `weights`, or in its place GWM_RAFT_WEIGHTS, names; None if there is none."""
    path = Path(_with_variable(weights)).expanduser()
    return path if path.is_file() else None


def _with_variable(weights: str) -> str:
    return (os.environ.get(RAFT_VARIABLE) if weights == "pretrained" else None) or weights


def _published_url(name: RaftName, weights: str) -> str | None:
    known = get_model_weights(name)
    short_name = "DEFAULT" if weights == "pretrained" else weights.removeprefix(f"{known.__name__}.")
    return str(known[short_name].url) if short_name in known.__members__ else None


def _downloaded(url: str) -> Path:
    """Downloads torchvision's weights into its own cache folder, checking the hash prefix in their file name."""
    file = url.rpartition("/")[2]
    hashed = torch.hub.HASH_REGEX.search(file)
    return download(url, Path(torch.hub.get_dir(), "checkpoints", file), hashed[1] if hashed else None)


def _read_state(name: RaftName, weights: str) -> dict[str, Tensor]:
    known = get_model_weights(name)
    url = _published_url(name, weights)
    if url is None and not weights.startswith(REMOTE):
        if not Path(weights).expanduser().exists():
            names = ", ".join(known.__members__)
            raise WeightsError(
                f"weights {weights!r} is neither a file nor a torchvision weights name of {name} ({names})"
            )
        return read_weights(weights)
    try:
        return read_weights(weights if url is None else str(_downloaded(url)))
    except OSError as error:
        reason = getattr(error, "reason", None) or first_line(error)
        if url is None:
            raise WeightsError(f"weights {weights!r} of {name} cannot be downloaded: {reason}") from error
        raise WeightsError(
            f"the weights of {name} cannot be downloaded ({getattr(reason, 'strerror', None) or reason}): fetch "
            f"{url} where there is a network, and name the file in {RAFT_VARIABLE}"
        ) from error


def _mismatch(state: Mapping[str, Tensor], expected: Mapping[str, Tensor]) -> str:
    """Describes how the tensor names and shapes of two checkpoints differ; returns an empty string if they match."""
    missing = [key for key in expected if key not in state]
    unexpected = [key for key in state if key not in expected]
    reshaped = [key for key in expected if key in state and state[key].shape != expected[key].shape]
    kinds = (("missing", missing), ("unknown", unexpected), ("of another shape", reshaped))
    return "; ".join(f"{len(keys)} tensors {kind}, such as {keys[0]}" for kind, keys in kinds if keys)


def _fitting(state: Mapping[str, Tensor]) -> RaftName | None:
    names: tuple[RaftName, ...] = ("raft_large", "raft_small")
    return next((name for name in names if not _mismatch(state, get_model(name).state_dict())), None)


def _looks_like(state: Mapping[str, Tensor], fits: RaftName | None) -> str:
    if "feature_encoder.convnormrelu.0.weight" not in state:
        return "the file does not look like a RAFT checkpoint"
    return f"the file looks like {fits or 'a changed or incomplete RAFT checkpoint'}"


def weights_sha256(network: nn.Module) -> str:
    """Returns the SHA-256 of a network's weight names and values, which is independent of their file format."""
    digest = hashlib.sha256()
    for key, value in sorted(network.state_dict().items()):
        if not key.endswith("num_batches_tracked"):
            digest.update(key.encode())
            digest.update(value.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().tobytes())
    return digest.hexdigest()
