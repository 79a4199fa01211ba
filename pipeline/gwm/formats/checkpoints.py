"""Checkpoints: single files with everything that is needed to resume an interrupted training run.

output/training/step_000000500-<sha256>.safetensors     weights, optimiser state, and progress in the header

Each file is written atomically and named by its hash. A truncated, corrupt or foreign file is skipped in favour of the
previous checkpoint. Nothing pickled is written or read. A frozen backbone is not stored.
"""

import hashlib
import json
import re
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field, replace

import torch
from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import Tensor
from torch.nn import Module

from gwm.common.errors import GwmError
from gwm.common.load_config import load_config
from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.model import Model, backbone_sha256, fresh_segmenter
from gwm.formats.model_folder import has_model
from gwm.formats.record import BACKBONE_KEY, WEIGHTS
from gwm.formats.seen_videos import marks_of_training
from gwm.io import storage
from gwm_model.config import CONFIG_FILE, WEIGHTS_FILE, SegmenterConfig
from gwm_model.networks.architectures import OptionalParts
from gwm_model.networks.backbone import Backbone
from gwm_model.networks.segmenter import Segmenter

CHECKPOINTS = "training"
"""Folder of the checkpoints in a training's output."""
INITIAL_MODEL = "models/initial"
"""The folder in a training's output with a copy of the initial model, whose frozen backbone checkpoints omit."""
CHECKPOINTS_KEPT = 2
NAME = re.compile(r"step_(\d{9})-([0-9a-f]{64})\.safetensors")


@dataclass(slots=True)
class TrainingState:
    """The progress of a training run, as stored in a checkpoint."""

    step: int = 0
    """The number of completed training steps."""
    bad_batches: int = 0
    """Batches skipped because their loss or gradient was not finite."""
    history: list[dict[str, float]] = field(default_factory=list)
    """Logged values: loss, gradient_norm, learning_rate, step_s, data_wait_s, bad_batches, step."""
    recent: list[dict[str, float]] = field(default_factory=list)
    """The values of each step since the last entry in `history`."""
    fallbacks: list[str] = field(default_factory=list)
    """A message for each damaged checkpoint that was skipped."""
    stopped: str = ""
    """Why the run ended before its last step."""


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """The name and content of a checkpoint file that passed the integrity check."""

    name: str
    content: bytes


class Checkpoints:
    """The checkpoints in a folder or bucket prefix. Only the two newest that this run wrote or verified are kept."""

    def __init__(self, url: str):
        self.url = url
        self.trusted: list[str] = []

    def newest(self) -> tuple[Checkpoint | None, list[str]]:
        """Returns the newest intact checkpoint, and the names of any newer ones that are damaged."""
        damaged: list[str] = []
        for name in sorted(self._names(), reverse=True):
            checkpoint = self.read(name)
            if checkpoint is not None:
                self.trusted = [name]
                return checkpoint, damaged
            damaged.append(name)
        return None, damaged

    def read(self, name: str) -> Checkpoint | None:
        """Returns the checkpoint with this name, or None if it is damaged."""
        content = storage.read_bytes(storage.join(self.url, name))
        return Checkpoint(name, content) if _is_whole(name, content) else None

    def write(self, segmenter: Module, optimizer: torch.optim.Optimizer, state: TrainingState) -> None:
        """Adds a checkpoint, and removes all but the newest two."""
        content = to_bytes(segmenter, optimizer, state)
        name = f"step_{state.step:09d}-{hashlib.sha256(content).hexdigest()}.safetensors"
        ownership.write_bytes(storage.join(self.url, name), content, ownership.proven)
        self.trusted = [*(kept for kept in self.trusted if kept != name), name][-CHECKPOINTS_KEPT:]
        for other in set(self._names()) - set(self.trusted):
            ownership.delete(storage.join(self.url, other), ownership.proven)

    def _names(self) -> Iterator[str]:
        names = (url.rsplit("/", 1)[-1] for url in storage.list_folder(self.url))
        return (name for name in names if NAME.fullmatch(name))


def segmenter_of(output: str, checkpoint: Checkpoint) -> Segmenter:
    """Loads the segmenter of an unfinished training run from one of its checkpoints."""
    record, initial = Dataset.read(output, kind="model").record, storage.join(output, INITIAL_MODEL)
    if has_model(initial):
        segmenter = Model.open(initial).segmenter()
    elif record.text("initial_model_sha256"):
        raise GwmError(
            f"The training in {output} is unfinished, and its checkpoints lack the backbone of its initial_model: "
            f"copy that model's {CONFIG_FILE} and {WEIGHTS_FILE} to {initial}."
        )
    else:
        values = record.section("segmenter")
        has_photo_layer = bool(values.pop("photo_layer", False))
        words = [f"{key}={value}" for key, value in values.items() if value is not None]
        segmenter = fresh_segmenter(
            replace(load_config(SegmenterConfig, None, words), photo_layer=has_photo_layer)
        )
        if (
            (begun := record.text(BACKBONE_KEY))
            and segmenter.backbone
            and begun != backbone_sha256(segmenter.backbone)
        ):
            raise GwmError(
                f"The training in {output} is unfinished, and began with other weights than those that "
                f"{' or '.join(WEIGHTS[BACKBONE_KEY])} names now: put the original weights back."
            )
    segmenter.rests_on |= record.rests_on
    segmenter.trained_on |= marks_of_training(output)
    stored = load(checkpoint.content)
    weights = {name.removeprefix("weights."): stored[name] for name in stored if name.startswith("weights.")}
    segmenter.fit_head_to(OptionalParts.among(weights))
    if segmenter.residual_head is not None and record.values.get("objective.pseudo_label_weight") == 0:
        segmenter.forget_meaning_of_regions()
    needed = {name for name in trained_weights(segmenter) if not name.startswith("instance_head.")}
    if missing := needed - weights.keys():
        raise GwmError(
            f"The checkpoint {checkpoint.name} in {output} belongs to another network: it lacks {min(missing)}."
        )
    segmenter.load_state_dict(weights, strict=False)  # without the validation probes
    return segmenter.eval()


def step_of(name: str) -> int:
    """Returns the training step in a checkpoint's file name."""
    return int(name.removeprefix("step_").partition("-")[0])


def to_bytes(segmenter: Module, optimizer: torch.optim.Optimizer, state: TrainingState) -> bytes:
    """Serialises a checkpoint: tensors `weights.NAME` and `optimizer.PARAMETER.KEY`, and the state in the header."""
    tensors = {f"weights.{name}": tensor for name, tensor in trained_weights(segmenter).items()}
    for parameter, values in optimizer.state_dict()["state"].items():
        tensors |= {f"optimizer.{parameter}.{key}": tensor for key, tensor in values.items()}
    contiguous = {name: tensor.detach().cpu().contiguous() for name, tensor in tensors.items()}
    content: bytes = save(contiguous, metadata={"state": json.dumps(asdict(state))})
    return content


def from_bytes(content: bytes, segmenter: Module, optimizer: torch.optim.Optimizer) -> TrainingState:
    """Restores weights and optimiser in place from a checkpoint's content; returns the state."""
    weights: dict[str, Tensor] = {}
    moments: dict[int, dict[str, Tensor]] = {}
    for name, tensor in load(content).items():
        kind, _, rest = name.partition(".")
        if kind == "weights":
            weights[rest] = tensor
        else:
            parameter, _, key = rest.partition(".")
            moments.setdefault(int(parameter), {})[key] = tensor
    if differing := weights.keys() ^ trained_weights(segmenter).keys():
        raise GwmError(
            f"The checkpoint belongs to another network: only one of the two has {min(differing)}."
        )
    segmenter.load_state_dict(weights, strict=False)  # a frozen backbone is not in it
    optimizer.load_state_dict({"state": moments, "param_groups": optimizer.state_dict()["param_groups"]})
    return TrainingState(**json.loads(_header(content)["__metadata__"]["state"]))


def trained_weights(segmenter: Module) -> dict[str, Tensor]:
    """The weights that training changes."""
    backbone = getattr(segmenter, "backbone", None)
    frozen = isinstance(backbone, Backbone) and backbone.config.frozen
    weights = segmenter.state_dict().items()
    return {name: tensor for name, tensor in weights if not (frozen and name.startswith("backbone."))}


def _is_whole(name: str, content: bytes) -> bool:
    """Whether a file's content matches the hash in its name and is a valid checkpoint."""
    match = NAME.fullmatch(name)
    if match is None or hashlib.sha256(content).hexdigest() != match[2]:
        return False
    try:
        load(content)
        return "state" in _header(content)["__metadata__"]
    except (SafetensorError, ValueError, KeyError):
        return False


def _header(content: bytes) -> dict[str, dict[str, str]]:
    """The JSON header of a safetensors file: eight bytes give its length."""
    header: dict[str, dict[str, str]] = json.loads(content[8 : 8 + int.from_bytes(content[:8], "little")])
    return header
