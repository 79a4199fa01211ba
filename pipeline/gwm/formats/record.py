"""Reads and writes dataset.json, which says how an output was made."""

import json
import posixpath
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal, TypeVar

from gwm.common.console import without_secrets
from gwm.common.errors import GwmError, parsing
from gwm.common.fingerprint import NEUTRAL, Scalar, digest
from gwm.config import DecodeLimits
from gwm.formats import ownership
from gwm.formats.migrate import FORMAT_VERSION, migrated
from gwm.io import storage
from gwm_model import provenance
from gwm_model.config import BACKBONE_VARIABLE, RAFT_VARIABLE
from gwm_model.detector.objects import Category
from gwm_model.image_io.estimated_range import EstimatedRange

FILE = ownership.RECORD

Limits = TypeVar("Limits", bound=DecodeLimits)
Kind = Literal["flow", "masks", "model"]
Naming = Literal["full", "stem"]
"""The naming scheme of user-facing files: `full` as in `names.file_url`, and `stem` without the image's suffix."""

MASK_METHOD = 14
"""The version of the masking method, stored in shard metadata and dataset.json. It rises when the masks of the same
model and options change, so that a rerun can warn that its output mixes two methods."""
OWN_NETWORK_KEY = "flow_network_sha256"
"""The key under which flow records the digest of a user's network."""
FLOW_WEIGHTS_KEY, BACKBONE_KEY, MERGER_KEY = "flow_weights_sha256", "backbone_sha256", "merger_sha256"
WEIGHTS = {
    FLOW_WEIGHTS_KEY: ("estimate_flow.weights", RAFT_VARIABLE),
    BACKBONE_KEY: ("segmenter.backbone.weights", BACKBONE_VARIABLE),
    MERGER_KEY: ("merge.backbone.weights", BACKBONE_VARIABLE),
}
"""The keys under which outputs record digests of pretrained weights, with the option and variable naming these."""
BY_CONTENT_KEY = "units_by_content"
"""The key that marks flow in which the names of shards tell a video's content if they cannot tell its size."""
GIVEN_RANGE_KEY = "value_range_is_given"
"""The key that marks the recorded `decode.value_range` as a user's, and not as gwm's estimate."""
CROP_SCALE_KEY = "crop_scale"
"""The key under which masks and scores record their device's `DevicePlan.crop_scale`, if that is not 1."""
IN_WORDS = {
    **dict.fromkeys(("images", "videos", "flow"), "from {0}, not from {1}"),
    "model_sha256": "with another model",
    "initial_model_sha256": "from another model",
    "flow_content": "with other flow",
    OWN_NETWORK_KEY: "with another flow network, or with other weights",
    CROP_SCALE_KEY: "with the larger crops that a GPU gives frames by default",
    "regions": "with another decode.roi or decode.ignore",
    "examples_sha256": "with other examples, or without any",
}
"""How error messages describe a difference in options whose raw values, such as hashes, would not help."""
COUNTS_BY = {"model": "model_sha256", "flow": "flow_content", "examples": "examples_sha256"}
"""Maps path options to the keys of their content hashes. A path may change if its content hash is known."""
INPUTS = frozenset({"images", "videos"})
"""Input options that may change when a sharded output is resumed, as all input names are relative to one root."""
MAX_DIFFERENCES = 3
"""The maximum number of differing options that an error message lists."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DatasetRecord:
    """The content of dataset.json: an output's kind and the options that made it. Defaults are for a new output."""

    kind: str = ""
    schema_version: int = FORMAT_VERSION
    fingerprint: str = ""
    values: Mapping[str, Scalar] = field(default_factory=dict, hash=False)
    """All options that affect the result, by dotted key: the first run's `Job.values`."""
    root: str = ""
    naming: Naming = "full"
    method: int = MASK_METHOD
    kept_types: tuple[tuple[str, str], ...] = ()
    """The masks' `keep_columns`, each with its Arrow type."""
    frames_as_stills: bool = False
    """Whether video frames are segmented as still images are, so that the instance head finds their objects."""
    class_name: str = ""
    """What the masks' objects are called, if their model was fitted to examples of one class."""
    classes: tuple[Category, ...] = ()
    """The classes of the masks' objects, if their model tells several apart."""
    listing: str = ""
    """For a model trained from images or videos: a digest of the names and sizes of the first run's inputs."""
    stamps: str = ""
    """For such a model: a digest of the versions of those inputs; empty once they have moved."""
    has_other_inputs: bool = False
    """Whether runs with other `inputs` may have written here too."""
    has_roi: bool = False
    """Whether the output was made with `decode.roi` or `decode.ignore`."""
    inputs: str = ""
    """The first run's `images` or `videos`."""
    value_range: tuple[float, ...] = ()
    flow_gaps: tuple[int, ...] = ()
    rests_on: provenance.RestsOn = frozenset()
    """The pretrained weights behind masks or flow. For a model, those that were known when its training began."""

    @property
    def is_closed(self) -> bool:
        """Whether the output has another format than today's, so that it can only be read."""
        return self.schema_version != FORMAT_VERSION

    def text(self, option: str) -> str | None:
        """Returns an option's value in dataset.json if it is a string, else None."""
        return value if isinstance(value := self.values.get(option), str) else None

    def number(self, option: str) -> int:
        """Returns an option's recorded integer or boolean value, or 0 if there is none."""
        return value if isinstance(value := self.values.get(option), int) else 0

    def section(self, name: str) -> dict[str, Any]:
        """Returns the recorded options of one config section, without the section's prefix."""
        return {
            key.partition(".")[2]: each for key, each in self.values.items() if key.startswith(f"{name}.")
        }

    def is_made_of(self, spec: str) -> bool:
        """Whether `spec` is the first run's `images` or `videos`."""
        return without_secrets(storage.absolute(spec)) == (self.inputs and storage.absolute(self.inputs))

    def list_options(self, limits: Limits) -> Limits:
        """Returns `limits` with unset options for listing inputs, such as `url_column`, taken from dataset.json."""
        names = ("tiff_axes", "url_column", "clip_column")
        values: dict[str, Any] = {
            name: getattr(limits, name) or self.text(f"decode.{name}") for name in names
        }
        return replace(limits, **values)

    def decode_options(self, limits: Limits) -> Limits:
        """Returns `limits` with all unset options for reading inputs as the output's first run had them."""
        return replace(self.list_options(limits), tar_field=limits.tar_field or self.text("decode.tar_field"))

    def check_same(self, new: "DatasetRecord", url: str, unknown: Collection[str] = ()) -> None:
        """Raises GwmError if `new` differs from this dataset.json in kind, format or options: it cannot resume."""
        if self.kind != new.kind:
            raise GwmError(f"{url} holds a {self.kind} dataset already: choose another output.")
        self.check_not_closed(url)
        ignored = {*WEIGHTS, *(INPUTS if new.root else ())}
        expected = {**new.values, **{key: self.values.get(key) for key in unknown}}
        differences = _differences(_without(self.values, ignored), _without(expected, ignored))
        if self.fingerprint != new.fingerprint and differences:
            made = " and ".join(differences[:MAX_DIFFERENCES])
            raise GwmError(f"{url} was made {made}: choose another output, or use the original options.")
        for key, (option, variable) in WEIGHTS.items():
            if new.values.get(key) not in (None, self.values.get(key)):
                raise GwmError(
                    f"{url} was made with other weights than those that {option} or {variable} names now: choose "
                    "another output, or name the original weights."
                )

    def check_not_closed(self, url: str, option: str = "") -> None:
        """Raises GwmError if the output is closed; `option` is as in `closed_error`."""
        if self.schema_version > FORMAT_VERSION:
            raise GwmError(
                f"{without_secrets(url)} was made by a later gwm: upgrade gwm, or choose a new output."
            )
        if self.is_closed:
            raise closed_error(url, option)


def closed_error(url: str, option: str = "") -> GwmError:
    """Returns the refusal to write into a closed output. With `option`, a new output starts from its model."""
    reuse = f", and add {option} to keep what it has learned" if option else ""
    return GwmError(
        without_secrets(
            f"{url} was made by an earlier gwm and stays readable, but cannot be continued: choose a new output{reuse}."
        )
    )


def encode_record(
    kind: Kind,
    values: Mapping[str, Scalar],
    root: str,
    kept_types: Sequence[tuple[str, str]] = (),
    rests_on: Collection[str] = (),
) -> bytes:
    """Returns the content of dataset.json for a new output."""
    content: dict[str, object] = {
        "kind": kind,
        "schema_version": FORMAT_VERSION,
        "fingerprint": digest(_without(values, INPUTS if root else ())),
        "config": {**values},
        "root": root,
        provenance.KEY: sorted(rests_on),
    }
    if kind != "model":
        content["shared"] = False
    if kind == "masks":
        content["method"] = MASK_METHOD
    if kind == "masks" and kept_types:
        content["kept_types"] = [*kept_types]
    return (json.dumps(content, indent=1, sort_keys=True) + "\n").encode()


def parse_record(encoded: bytes) -> DatasetRecord:
    """Parses an output's dataset.json, whichever version of gwm wrote it."""
    found = migrated(json.loads(encoded))
    values = {**found["config"]}
    root = str(found.get("root", ""))
    return DatasetRecord(
        kind=found["kind"].strip(),
        schema_version=int(found.get("schema_version", 0)),
        fingerprint=found.get("fingerprint", ""),
        values=values,
        root=root,
        naming="stem" if "names" in values else "full",
        method=found.get("method", MASK_METHOD),
        kept_types=tuple((name, kind) for name, kind in found.get("kept_types", ())),
        frames_as_stills=bool(values.get("frames_as_stills")),
        class_name=str(values.get("class_name", "")),
        classes=tuple(Category(*pair) for pair in json.loads(values.get("model_classes", "[]"))),
        listing=str(found.get("listing", "")),
        stamps=str(found.get("stamps", "")),
        has_other_inputs=bool(found.get("shared", True)),
        has_roi="regions" in values,
        inputs=_absolute_inputs(str(values.get("images") or values.get("videos") or ""), root),
        value_range=_value_range(values),
        flow_gaps=tuple(map(int, json.loads(values.get("estimate_flow.gaps", "[]")))),
        rests_on=_rests_on(found),
    )


def _rests_on(content: Mapping[str, Any]) -> provenance.RestsOn:
    """Returns an output's pretrained weights. Before 0.3.0, all but a head from scratch used those that gwm shipped."""
    if (recorded := provenance.recorded_in(content)) is not None:
        return recorded
    values = content["config"]
    names = {provenance.UNRECORDED}
    if values.get("segmenter.architecture") not in ("maskformer", "unet"):
        names.add(provenance.FORMER_BUILTIN)
    if values.get("refine.method") == "sam2":
        names.add(provenance.SAM2)
    return frozenset(names)


def _value_range(values: Mapping[str, Any]) -> tuple[float, ...]:
    ends = tuple(json.loads(values.get("decode.value_range", "[]")))
    return EstimatedRange(*ends) if ends and GIVEN_RANGE_KEY not in values else ends


def _absolute_inputs(typed: str, root: str) -> str:
    """Returns the first job's inputs, which are recorded as they were typed, by a path that holds in any folder.

    `root` is the absolute path of the folder with which a relative path begins.
    """
    if not typed or not root or not storage.is_local(typed) or typed.startswith(("/", "~", "file:")):
        return typed
    names = [name for name in posixpath.normpath(typed).split("/") if name not in (".", "..")]
    folders = root.split("/")
    in_root = (count for count in range(len(names), 0, -1) if folders[-count:] == names[:count])
    return posixpath.join(root, *names[next(in_root, 0) :])


def read_record(output: str) -> DatasetRecord | None:
    """Reads an output's dataset.json. Returns None if there is none, and raises GwmError if it is damaged."""
    url = storage.join(storage.absolute(output), FILE)
    with parsing(url, "if it is a file of yours, move it away or choose another output"):
        return None if (content := storage.read_if_present(url)) is None else parse_record(content)


def update_record(output: str, values: Mapping[str, Scalar], **fields: Scalar) -> None:
    """Rewrites an output's dataset.json, as when its inputs have moved or its training was extended."""
    url = storage.join(storage.absolute(output), FILE)
    stored = storage.read_bytes(url)
    parse_record(stored).check_not_closed(output)
    content = migrated(json.loads(stored)) | {"config": {**values}, **fields}
    content["fingerprint"] = digest(_without(values, INPUTS if content.get("root") else ()))
    ownership.write_bytes(
        url, (json.dumps(content, indent=1, sort_keys=True) + "\n").encode(), ownership.proven
    )


def _without(values: Mapping[str, Scalar], ignored: Collection[str]) -> dict[str, Scalar]:
    return {key: value for key, value in values.items() if key not in ignored}


def _differences(found: dict[str, Scalar], expected: dict[str, Scalar]) -> list[str]:
    """Describes how the recorded options differ from the expected ones, with inputs and models first."""
    differences = []
    for key in sorted(found.keys() | expected.keys(), key=lambda key: (key not in IN_WORDS, key)):
        if _spelled(found.get(key)) != _spelled(expected.get(key)) and COUNTS_BY.get(key) not in expected:
            before, now = (_spelled(values.get(key, NEUTRAL.get(key))) for values in (found, expected))
            differences.append(IN_WORDS.get(key, f"with {key}={{0}}, not {{1}}").format(before, now))
    return differences


def _spelled(value: Scalar) -> str:
    """Returns an option's value as a command line has it."""
    return value if isinstance(value, str) else json.dumps(value)
