"""A job: a config that was resolved once, and the output that it makes. Its stages are given this."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Generic, TypeVar

from gwm.common.fingerprint import Scalar, digest
from gwm.formats.dataset import Dataset, check_writable
from gwm.formats.flow_record import FLOW_SCHEMA_VERSION
from gwm.formats.masks import MASK_SCHEMA_VERSION
from gwm.formats.model import Model
from gwm.formats.record import Kind, encode_record, parse_record, read_record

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
    """A job's config, and what was found out from it."""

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
        chunk_images = getattr(self.config, "chunk_images", None)
        if chunk_images is not None and chunk_images != self.values["chunk_images"]:
            output.add_chunk_size(chunk_images)
        return replace(self, output=output)

    def check_output(self, root: str = "", unknown: Collection[str] = ()) -> None:
        """Raises the GwmError that `begin` would, and writes nothing; values that are `unknown` yet may differ."""
        kind, version = OUTPUTS[self.command]
        check_writable(url := self.output.url)
        if begun := read_record(url):
            begun.check_same(parse_record(encode_record(kind, self.values, version, root)), url, unknown)

    def without(self, key: str) -> "Job[C]":
        """The job without one of its `values`, so that a rerun may change that option."""
        return replace(self, values={name: value for name, value in self.values.items() if name != key})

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
        return digest({name: value for name, value in self.values.items() if name not in {*PLACES, "direct"}})
