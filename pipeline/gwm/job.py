"""A command, resolved once when it begins: what its stages and all else below its page are given."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Generic, TypeVar

from gwm.common.fingerprint import Scalar, digest
from gwm.datasets.dataset import Dataset, Kind
from gwm.datasets.flow_record import FLOW_SCHEMA_VERSION
from gwm.datasets.masks import MASK_SCHEMA_VERSION
from gwm.datasets.model import Model

C = TypeVar("C", covariant=True)

PLACES = frozenset({"images", "videos", "model", "flow", "examples"})
"""Where inputs, model and flow lie does not change a result: their contents count."""
OUTPUTS: Mapping[str, tuple[Kind, int]] = {
    "prepare": ("flow", FLOW_SCHEMA_VERSION),
    "segment": ("masks", MASK_SCHEMA_VERSION),
    "train": ("model", 1),
    "adapt": ("model", 1),
}
"""What a command writes, and the version of its format."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Job(Generic[C]):
    """A command's configuration, and what was found out from it."""

    command: str
    config: C
    """With absolute paths, and with the CPUs and GPUs of the workers that have the network."""
    output: Dataset
    values: Mapping[str, Scalar]
    """All that decides the result, as in the output's dataset.json."""
    model: Model | None = None
    """The segmenter that `config` names, opened."""

    def begin(self, root: str = "", kept_types: Sequence[tuple[str, str]] = ()) -> "Job[C]":
        """The job with its output made, or found to be made by the same values; the arguments as in `Dataset.open`."""
        kind, version = OUTPUTS[self.command]
        output = Dataset.open(
            self.output.url,
            kind=kind,
            values=self.values,
            schema_version=version,
            root=root,
            kept_types=kept_types,
        )
        return replace(self, output=output)

    @property
    def part(self) -> str | None:
        """Its share of the inputs, as 3/8; None for all of them."""
        return getattr(self.config, "part", None)

    @property
    def fingerprint(self) -> str:
        """Equal for runs that compute the same."""
        return digest(self.values)

    @property
    def unit_fingerprint(self) -> str:
        """Its part in the names of units, which stand for their results."""
        return digest({name: value for name, value in self.values.items() if name not in PLACES})
