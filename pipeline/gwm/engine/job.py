"""Defines `Job`: a resolved config and the output that it produces. Stages are constructed from a job."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Generic, TypeVar

from gwm.common.fingerprint import WORK_SIZES, Scalar, digest
from gwm.formats.dataset import Dataset, check_writable
from gwm.formats.model import Model
from gwm.formats.record import BY_CONTENT_KEY, WEIGHTS, Kind, encode_record, parse_record, read_record

C = TypeVar("C", covariant=True)

PLACES = frozenset({"images", "videos", "model", "flow", "examples"})
"""Path options that unit names ignore: a result depends on the contents of these files, not on their location."""
OUTPUTS: Mapping[str, Kind] = {
    "prepare": "flow",
    "segment": "masks",
    "train": "model",
    "adapt": "model",
    "distill": "model",
}
"""The kind of output that each command writes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Job(Generic[C]):
    """One resumable computation (flow, training or masks): its config, output folder, model and deciding options."""

    command: str
    config: C
    """The config with absolute paths, and with the CPUs and GPUs of the workers that run the network."""
    output: Dataset
    values: Mapping[str, Scalar]
    """All values that determine the result, as recorded in the output's dataset.json."""
    model: Model | None = None
    """The segmenter that `config` names, opened."""

    def begin(
        self, root: str = "", kept_types: Sequence[tuple[str, str]] = (), rests_on: Collection[str] = ()
    ) -> "Job[C]":
        """Creates the output folder, or checks that an existing one was made with the same options; returns the job."""
        # A job that started at the same time may have created the output with other sizes.
        sizes = WORK_SIZES if self.command == "segment" else ()
        kind = OUTPUTS[self.command]
        output = Dataset.open(
            self.output.url,
            kind=kind,
            values=self.values,
            root=root,
            kept_types=kept_types,
            rests_on=rests_on,
            may_differ=sizes,
        )
        values = {
            **self.values,
            **{key: value for key, value in output.record.values.items() if key in sizes},
        }
        chunk_images = getattr(self.config, "chunk_images", None)
        if chunk_images is not None and chunk_images != values["chunk_images"]:
            output.add_chunk_size(chunk_images)
        return replace(self, output=output, values=values)

    def check_output(self, root: str = "", unknown: Collection[str] = ()) -> None:
        """Raises GwmError if the output is not writable or was made with other options, apart from `unknown` ones."""
        check_writable(url := self.output.url)
        if begun := read_record(url):
            new = parse_record(encode_record(OUTPUTS[self.command], self.values, root))
            begun.check_same(new, url, unknown)

    def with_weights(self, key: str, sha256: str, in_shards: str | None = None) -> "Job[C]":
        """Returns the job with the digest of the weights that it has loaded, so that `begin` refuses any others.

        `key` is one of WEIGHTS. An output that was begun without this digest stays without it, and goes on unless its
        shards state another one: `in_shards`.
        """
        begun = read_record(self.output.url)
        if begun is None or key in begun.values or in_shards not in (None, sha256):
            return replace(self, values={**self.values, key: sha256})
        option, _ = WEIGHTS[key]
        return replace(self, values={**self.values, option: begun.text(option)}) if in_shards else self

    def without(self, key: str) -> "Job[C]":
        """Returns a copy of the job in which option `key` is not recorded, so that a rerun may change it."""
        return replace(self, values={name: value for name, value in self.values.items() if name != key})

    @property
    def part(self) -> str | None:
        """The job's share of the inputs, such as `3/8`, or None for all of them."""
        return getattr(self.config, "part", None)

    @property
    def fingerprint(self) -> str:
        """A hash of the options that determine the job's result, equal for runs that compute the same result."""
        return digest(self.values)

    @property
    def unit_fingerprint(self) -> str:
        """A hash of the options that determine the result, except paths. It goes into the names of output shards."""
        ignored = {*PLACES, *WEIGHTS, BY_CONTENT_KEY, "direct", "even_sampling_px"}
        return digest({name: value for name, value in self.values.items() if name not in ignored})
