"""Reads and writes dataset.json, which says how an output was made. Only this module handles its older versions."""

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal, TypeVar

from gwm.common.console import without_secrets
from gwm.common.errors import GwmError, parsing
from gwm.common.fingerprint import Scalar, digest
from gwm.config import DecodeLimits
from gwm.formats import ownership
from gwm.io import storage
from gwm_model.detector.objects import Category

FILE = "dataset.json"

Limits = TypeVar("Limits", bound=DecodeLimits)
Kind = Literal["flow", "masks", "model"]
Naming = Literal["full", "stem", "released"]
"""The naming scheme of user-facing files: `full` as in `names.file_url`, `stem` without the image's suffix, and
`released` for older datasets that record none, in which `a.png` and `a.png.jpg` share a file."""
TiffCheck = Literal["decoding", "assumptions"]
"""A search for results of misread TIFFs. `decoding` finds those whose axes and bands were ignored. `assumptions` finds
those with a wrong guess about unnamed axes, the main image, a fourth band or pixels without data."""

TIFF_CHECKS: Mapping[TiffCheck, str] = {"decoding": "tiff_axes", "assumptions": "tiff_assumptions"}
"""For each check, the key in dataset.json of the outputs that do not need it."""
MASK_METHOD = 8
"""The version of the masking method, stored in shard metadata and dataset.json. Method 1 (if none is stored) used edges
but not colours, and resized every image to one shape. In 2, crop refinement could remove half an object, and in 3 it
was less accurate on still images. Up to 4, colour refinement cut off thin parts and faint fragments remained. Up to 5,
a linear probe's output was upsampled bilinearly and the cut smoothed more. Up to 6, letterboxing counted as part of the
image. Up to 7, transparency and colour profiles were ignored."""
IN_WORDS = {
    **dict.fromkeys(("images", "videos", "flow"), "from {0}, not from {1}"),
    "model_sha256": "with another model",
    "initial_model_sha256": "from another model",
    "flow_content": "with other flow",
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
    schema_version: int | None = None
    fingerprint: str = ""
    values: Mapping[str, Scalar] = field(default_factory=dict, hash=False)
    """All options that affect the result, by dotted key: the first run's `Job.values`."""
    root: str = ""
    naming: Naming = "full"
    method: int = MASK_METHOD
    kept_types: tuple[tuple[str, str], ...] = ()
    """The masks' `keep_columns`, each with its Arrow type."""
    auto_int8: bool = True
    """Whether precision=auto may choose int8. False for masks started without int8, for consistency."""
    has_keys: bool = True
    """Whether masks have the columns `key`, `archive` and `position`. Outputs started without them stay without, as all
    shards must have the same columns, and accept no archives."""
    has_times: bool = True
    """Whether masks have the columns `pts_s` and `box`. Outputs started without them stay without."""
    has_object_scores: bool = True
    """Whether masks have the column `object_score`. Outputs started without it stay without."""
    stills_as_frames: bool = False
    """Whether the masks were started by a version that prepared still images for the network as it does frames."""
    frames_as_stills: bool = False
    """Whether video frames are segmented as still images are, so that the instance head finds their objects."""
    class_name: str = ""
    """What the masks' objects are called, if their model was fitted to examples of one class."""
    classes: tuple[Category, ...] = ()
    """The classes of the masks' objects, if their model tells several apart."""
    has_probe: bool = True
    """False if training was started by a version whose default head had no probe, and that held out no videos."""
    has_samples: bool = True
    """False if the output was started by a version that read every field of tar samples and ignored X-Robots-Tag."""
    knows_layouts: bool = True
    """False if the output was started by a version that ignored clips in lists and read annotations as inputs."""
    knows_recordings: bool = True
    """False if the output was started by a version that took clips, copies and resolutions of one video for several."""
    samples_keyframes: bool = True
    """False if the flow was started by a version that sampled frames without regard to keyframes."""
    even_sampling_px: int = 0
    """Flow is sampled without regard to keyframes from videos whose frames together have at most so many pixels."""
    may_use_teacher: bool = True
    """False if training was started by a version whose instance head learned only from connected components."""
    steps_follow_batch: bool = True
    """False if training was started by a version whose default number of steps ignored the batch size."""
    listing: str = ""
    """For a model trained from images or videos: a digest of the names and sizes of the first run's inputs."""
    stamps: str = ""
    """For such a model: a digest of the versions of those inputs; empty once they have moved."""
    is_shared: bool = False
    """Whether runs with other `inputs` have written here too. True if the output was started by an earlier version."""
    has_old_frames: bool = False
    """Whether the output was started by a version that numbered the frames of some videos differently."""
    has_old_times: bool = False
    """Whether the output was started by a version that timed some videos' frames differently and accepted any ROI."""
    due_tiff_checks: tuple[TiffCheck, ...] = ()
    """The checks that each TIFF with results must pass once. The recorded value range is doubtful if there are any."""
    may_clip_objects: bool = False
    """Whether the recorded value range may miss sparse objects, in inputs of any format."""
    has_roi: bool = False
    """Whether the output was made with `decode.roi` or `decode.ignore`."""
    inputs: str = ""
    """The first run's `images` or `videos`."""
    value_range: tuple[float, ...] = ()
    flow_gaps: tuple[int, ...] = ()

    def text(self, option: str) -> str | None:
        """Returns an option's value in dataset.json if it is a string, else None."""
        return value if isinstance(value := self.values.get(option), str) else None

    def number(self, option: str) -> int:
        """Returns an option's recorded integer or boolean value, or 0 if there is none, as in older outputs."""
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
        limits = replace(limits, tiff_axes=limits.tiff_axes or self.text("decode.tiff_axes"))
        columns = {
            name: getattr(limits, name) or self.text(f"decode.{name}")
            for name in ("url_column", "clip_column")
        }
        if self.knows_layouts:
            return replace(limits, **columns)  # type: ignore[arg-type]
        return replace(limits, url_column=columns["url_column"], clip_column="none", read_annotations=True)

    def check_same(self, new: "DatasetRecord", url: str, unknown: Collection[str] = ()) -> None:
        """Raises GwmError if `new` differs from this dataset.json in kind, schema or options: it cannot resume."""
        if self.kind != new.kind:
            raise GwmError(f"{url} holds a {self.kind} dataset already: choose another output.")
        if self.schema_version != new.schema_version:
            raise GwmError(
                f"{url} was written by another version of gwm (schema {self.schema_version}, "
                f"this one writes {new.schema_version}): choose another output."
            )
        ignored = INPUTS if new.root else ()
        expected = {**new.values, **{key: self.values.get(key) for key in unknown}}
        differences = _differences(_without(self.values, ignored), _without(expected, ignored))
        if self.fingerprint != new.fingerprint and differences:
            made = " and ".join(differences[:MAX_DIFFERENCES])
            raise GwmError(f"{url} was made {made}: choose another output, or use the original options.")


def encode_record(
    kind: Kind,
    values: Mapping[str, Scalar],
    schema_version: int,
    root: str,
    kept_types: Sequence[tuple[str, str]] = (),
) -> bytes:
    """Returns the content of dataset.json for a new output."""
    content: dict[str, object] = {
        "kind": kind,
        "schema_version": schema_version,
        "fingerprint": digest(_without(values, INPUTS if root else ())),
        "config": {**values},
        "root": root,
        "names": "stem" if "names" in values else "full",
        "samples": True,
        "layouts": True,
        "recordings": True,
        **dict.fromkeys(TIFF_CHECKS.values(), True),
    }
    if kind == "model":
        content |= {"probe": True, "steps_follow_batch": True, "teacher": True}
    else:
        content |= {"frames_as_shown": True, "times_as_shown": True, "shared": False}
    if kind == "flow":
        content |= {"keyframes": True}
    if kind == "masks":
        content |= {
            "method": MASK_METHOD,
            "auto_int8": True,
            "keys": True,
            "times": True,
            "object_scores": True,
            "few_shapes": True,
        }
        content |= {"kept_types": [*kept_types]} if kept_types else {}
    return (json.dumps(content, indent=1, sort_keys=True) + "\n").encode()


def parse_record(encoded: bytes) -> DatasetRecord:
    """Parses a dataset.json that any version of gwm wrote."""
    found = json.loads(encoded)
    values, is_other = {**found["config"]}, found["kind"] != "masks"
    return DatasetRecord(
        kind=found["kind"].strip(),
        schema_version=found.get("schema_version"),
        fingerprint=found.get("fingerprint", ""),
        values=values,
        root=str(found.get("root", "")),
        naming=found.get("names", "released"),
        method=found.get("method", 1),
        kept_types=tuple((name, kind) for name, kind in found.get("kept_types", ())),
        auto_int8=bool(found.get("auto_int8", is_other)),
        has_keys=bool(found.get("keys", is_other)),
        has_times=bool(found.get("times", is_other)),
        has_object_scores=bool(found.get("object_scores", is_other)),
        stills_as_frames=not found.get("few_shapes", is_other),
        frames_as_stills=bool(values.get("frames_as_stills")),
        class_name=str(values.get("class_name", "")),
        classes=tuple(Category(*pair) for pair in json.loads(values.get("model_classes", "[]"))),
        has_probe="probe" in found,
        has_samples="samples" in found,
        knows_layouts="layouts" in found,
        knows_recordings="recordings" in found,
        samples_keyframes="keyframes" in found,
        even_sampling_px=int(values.get("even_sampling_px", 0)),
        may_use_teacher="teacher" in found,
        steps_follow_batch="steps_follow_batch" in found,
        listing=str(found.get("listing", "")),
        stamps=str(found.get("stamps", "")),
        is_shared=bool(found.get("shared", True)),
        has_old_frames=not found.get("frames_as_shown"),
        has_old_times=not found.get("times_as_shown"),
        due_tiff_checks=tuple(check for check, key in TIFF_CHECKS.items() if not found.get(key)),
        may_clip_objects=not found.get("tiff_axes"),
        has_roi="regions" in values,
        inputs=str(values.get("images") or values.get("videos") or ""),
        value_range=tuple(json.loads(values.get("decode.value_range", "[]"))),
        flow_gaps=tuple(map(int, json.loads(values.get("estimate_flow.gaps", "[]")))),
    )


def read_record(output: str) -> DatasetRecord | None:
    """Reads an output's dataset.json. Returns None if there is none, and raises GwmError if it is damaged."""
    url = storage.join(storage.absolute(output), FILE)
    with parsing(url, "if it is a file of yours, move it away or choose another output"):
        return None if (content := storage.read_if_present(url)) is None else parse_record(content)


def update_record(output: str, values: Mapping[str, Scalar], **fields: Scalar) -> None:
    """Rewrites an output's dataset.json, as when its inputs have moved or its training was extended."""
    url = storage.join(storage.absolute(output), FILE)
    content = storage.read_json(url) | {"config": {**values}, **fields}
    content["fingerprint"] = digest(_without(values, INPUTS if content.get("root") else ()))
    ownership.write_bytes(url, (json.dumps(content, indent=1, sort_keys=True) + "\n").encode())


def _without(values: Mapping[str, Scalar], ignored: Collection[str]) -> dict[str, Scalar]:
    return {key: value for key, value in values.items() if key not in ignored}


def _differences(found: dict[str, Scalar], expected: dict[str, Scalar]) -> list[str]:
    """Describes how the recorded options differ from the expected ones, with inputs and models first."""
    differences = []
    for key in sorted(found.keys() | expected.keys(), key=lambda key: (key not in IN_WORDS, key)):
        before, now = (
            value if isinstance(value := values.get(key), str) else json.dumps(value)
            for values in (found, expected)
        )
        if before != now and COUNTS_BY.get(key) not in expected:
            differences.append(IN_WORDS.get(key, f"with {key}={{0}}, not {{1}}").format(before, now))
    return differences
