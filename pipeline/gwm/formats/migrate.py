"""Knows the formats of earlier versions, and converts them in memory, so that the rest of gwm knows today's only.

An earlier output whose format is today's gets today's version number, and goes on. Any other is *closed*: it keeps its
number, and can be read, scored, exported and trained on, but nothing is written into it.
"""

import json
import posixpath
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import pyarrow as pa

from gwm.common.errors import GwmError
from gwm.common.fingerprint import digest
from gwm.formats import manifest, ownership
from gwm.formats.manifest import READERS, ShardEntry, name_digest
from gwm.formats.model_folder import has_model
from gwm.formats.ownership import receipts
from gwm.inputs.kinds import TIFF_SUFFIXES, suffix_of
from gwm.inputs.tables import LIST_SUFFIXES
from gwm.io import storage
from gwm.io.listing import in_order

FORMAT_VERSION = 3
"""The `schema_version` of a new dataset.json. It rises when columns, file names or the identity of units change."""
VERSIONS_WITH_FLAGS = (1, 2)
"""The versions of gwm 0.1.0, each of whose releases added flags to dataset.json instead of raising the number."""
FLAGS_OF_ALL = ("samples", "layouts", "recordings", "tiff_axes", "tiff_assumptions")
FLAGS_OF_VIDEOS = ("frames_as_shown", "times_as_shown")
FLAGS = {
    "flow": (*FLAGS_OF_ALL, *FLAGS_OF_VIDEOS, "keyframes"),
    "masks": (*FLAGS_OF_ALL, *FLAGS_OF_VIDEOS, "auto_int8", "keys", "times", "object_scores", "few_shapes"),
    "model": (*FLAGS_OF_ALL, "probe", "steps_follow_batch", "teacher", "light_detector"),
}
"""The flags without which an output of each kind is closed."""
KEYS = (
    "kind",
    "schema_version",
    "fingerprint",
    "config",
    "root",
    "shared",
    "method",
    "kept_types",
    "listing",
    "stamps",
)
"""The keys of dataset.json that mean today what they always meant."""
RESIDUAL_OPTIONS = {
    "segmenter.backbone.name": "vit_small_patch14_dinov2.lvd142m",
    "segmenter.backbone.blocks": "[7, 11]",
    "segmenter.backbone.features": "tokens",
    "segmenter.backbone.frozen": True,
    "segmenter.num_masks": 2,
    "segmenter.decoder_layers": 6,
    "segmenter.image_skip": True,
    "segmenter.reduced_channels": None,
}
"""The options with which `architecture=auto` meant the residual head in 0.1.0. With any others, it meant MaskFormer."""
UNTRACKED_OBJECTS = b"untracked_objects"
"""The key of a shard's metadata under which one release kept the objects without a track, as JSON by frame."""
TRACK_OPTIONS = frozenset({"tracks.max_hidden_s", "tracks.min_length_s", "tracks.num_objects"})
"""The options of tracking in 0.1.0."""
TRACKED_WITH_OPTIONS = re.compile(r".*-[0-9a-f]{32}-[0-9a-f]{12}-v2(-all)?")
"""Matches the marker of a video that was tracked with other values of these than the defaults."""
PROGRESS_FILES = re.compile(r"progress(?:-(\d+)-of-(\d+))?\.json")
"""Matches the name of a progress file, and finds the two numbers of its part."""
STATE_WITH_ROUND = re.compile(
    r".*-(?P<job>[0-9a-f]+)-part-\d+-of-(?P<num_parts>\d+)-round-(?P<round>\d+).*\.json"
)
"""Matches the name of a job's state from when the parts of a job ran in numbered rounds."""


def migrated(record: dict[str, Any], output: str) -> dict[str, Any]:
    """Returns the content of an output's dataset.json with today's keys."""
    if record.get("kind") == "model" and isinstance(options := record.get("config"), dict):
        record = record | {"config": {key: options[key] for key in options if key != "int8_features"}}
    if record.get("schema_version") not in VERSIONS_WITH_FLAGS:
        return record
    today = {key: record[key] for key in KEYS if key in record}
    today["config"] = _with_todays_objective(record["config"])
    if record["kind"] == "masks":
        today.setdefault("method", 1)
    if _goes_on(record, output):
        return today | {"schema_version": FORMAT_VERSION}
    if not record.get("layouts"):  # a list named whole videos
        today["config"] |= {"decode.clip_column": "none"}
    return today


def _with_todays_objective(config: Mapping[str, Any]) -> dict[str, Any]:
    """Returns recorded options with `frame_loss_scale` for `max_frame_loss`, which needed a huge `motion_weight`."""
    today = {**config}
    if limit := today.pop("objective.max_frame_loss", None):
        today |= {"objective.frame_loss_scale": limit, "objective.motion_weight": 1.0}
    return today


def _goes_on(record: Mapping[str, Any], output: str) -> bool:
    """Whether an output of 0.1.0 has today's format."""
    kind = record["kind"]
    if kind not in FLAGS or not all(record.get(flag) for flag in FLAGS[kind]):
        return False
    if kind == "masks":
        return bool(record.get("names_apart")) or (_stays_inside_root(record) and _has_receipts(output))
    if kind == "model":
        return _training_goes_on(record, output)
    return True


def _stays_inside_root(record: Mapping[str, Any]) -> bool:
    """Whether masks are of one job without a list. Otherwise, two of their inputs may have got one file name."""
    is_of_list = suffix_of(record["config"]["images"]) in LIST_SUFFIXES
    return not (record.get("shared", True) or is_of_list)


def _training_goes_on(record: Mapping[str, Any], output: str) -> bool:
    """Whether the checkpoints and labels of a model's output fit today's training."""
    config = record["config"]
    architecture = _architecture(config)
    if not has_model(output) and _trains_replaced_head(config, output):
        return False
    if record.get("frame_shape"):
        return True
    # Until that flag, only the residual head was trained in the frames' shape. An initial model may have another head.
    has_initial_model = config.get("initial_model_sha256") or config.get("model_sha256")
    return architecture == "residual" and not has_initial_model and _has_receipts(output)


def _trains_replaced_head(config: Mapping[str, Any], output: str) -> bool:
    """Whether an unfinished model's output has begun to train the head with two regions, which was the default."""
    if "segmenter.architecture" not in config:  # gwm distill, which may train a teacher
        teacher = storage.join(output, "teacher")
        return storage.exists(storage.join(teacher, ownership.RECORD)) and not has_model(teacher)
    trains_on_flow = "flow" in config or storage.exists(storage.join(output, "work/flow", ownership.RECORD))
    return trains_on_flow and _architecture(config) == "residual"


def _architecture(config: Mapping[str, Any]) -> str:
    """Returns the architecture that a model's recorded options meant in 0.1.0."""
    architecture: str = config.get("segmenter.architecture", "auto")
    if architecture != "auto":
        return architecture
    is_residual = all(config.get(name, value) == value for name, value in RESIDUAL_OPTIONS.items())
    return "residual" if is_residual else "maskformer"


def _has_receipts(output: str) -> bool:
    """Whether an output has recorded which files are its own from its start. If not, it could replace none of them."""
    return bool(receipts.receipts_of(output, ownership.RECORD))


def with_untracked_objects(shard: pa.Table) -> pa.Table:
    """Returns columns of a mask shard, among them `frame_index`, with the objects that only its metadata has."""
    untracked = json.loads((shard.schema.metadata or {}).get(UNTRACKED_OBJECTS, "{}"))
    if not any(untracked.values()):
        return shard
    box_column = "gwm_object_boxes" if "gwm_object_boxes" in shard.column_names else "object_boxes"
    rows = shard.to_pylist()
    for row in rows:
        for confidence, rle, box in untracked.get(str(row["frame_index"]), ()):
            values = {
                "object_ids": 0,
                "object_confidences": confidence,
                "objects_rle": rle.encode(),
                box_column: box,
            }
            for column in values.keys() & row.keys():
                row[column].append(values[column])
    return pa.Table.from_pylist(rows, shard.schema)


class DoubtfulVideos(NamedTuple):
    """The names of those videos of a closed output whose masks or flow may be of other frames than gwm reads today."""

    stacks: set[str]
    """TIFF stacks, of which nothing tells whether they were misread."""
    numbered: set[str]
    """Videos whose frames were numbered differently if their index `is_revised`."""


def doubtful_videos(output: str, entries: Iterable[ShardEntry]) -> DoubtfulVideos:
    """Finds the videos that an earlier version may have misread, and that no rerun of 0.1.0 has checked since."""
    record = storage.read_json(storage.join(output, ownership.RECORD))
    doubtful = DoubtfulVideos(set(), set())
    if record.get("schema_version") not in VERSIONS_WITH_FLAGS:
        return doubtful
    inputs = {entry.source: entry.input_name for entry in entries if entry.is_video}
    if not record.get("tiff_assumptions"):
        digests = _checked_tiffs(output)
        doubtful.stacks.update(
            video
            for video, name in inputs.items()
            if suffix_of(video) in TIFF_SUFFIXES and name_digest(f"assumptions\0{name}") not in digests
        )
    if not record.get("frames_as_shown"):
        folder = storage.join(output, manifest.FOLDER, "checked")
        markers = {posixpath.basename(url) for url in storage.list_folder(folder)}
        doubtful.numbered.update(
            video for video, name in inputs.items() if name_digest(name).hex() not in markers
        )
    return doubtful


def _checked_tiffs(output: str) -> set[bytes]:
    """Returns the digests of the inputs whose TIFFs a rerun has read again. Each file holds several in a row."""
    size = len(name_digest(""))
    urls = storage.list_folder(storage.join(output, manifest.FOLDER, "checked-tiffs"))
    contents = in_order(storage.read_bytes, urls, READERS)
    return {content[start : start + size] for content in contents for start in range(0, len(content), size)}


def kept_options(output: str, config: Mapping[str, Any], left_out: Collection[str]) -> dict[str, Any]:
    """Returns what the files of an output show of the options that a rerun keeps, which 0.1.0 did not record.

    `config` has its other options. Raises GwmError if the rerun has `left_out` one whose value they do not show.
    """
    if "max_frames" in left_out and config.get("decode.spread_frames"):
        raise GwmError(
            f"{output} was started with a frame budget that it has not recorded: give max_frames once more, or "
            "max_frames=null for the flow of all frames."
        )
    if config.get("write_objects") and TRACK_OPTIONS.issubset(left_out):
        markers = storage.list_folder(storage.join(output, "tracks"))
        if any(map(TRACKED_WITH_OPTIONS.fullmatch, markers)):
            raise GwmError(
                f"{output} was tracked with tracks.* options that it has not recorded: give them once more, or "
                "tracks.num_objects=null for the defaults."
            )
    has_cutouts = "cutouts" in left_out and storage.is_folder(storage.join(output, "cutouts"))
    return {"cutouts": True} if has_cutouts else {}


def options_by_job(options: Mapping[str, Any], jobs: Sequence[str]) -> dict[str, dict[str, Any]]:
    """Gives the kept options that all jobs of an output once shared to each of them. `jobs` ends with the latest.

    The others do not get those options that would turn their images into videos, or take images that have opted out.
    """
    harmless = {name: value for name, value in options.items() if name not in ("frames", "decode.skip_noai")}
    return dict.fromkeys(jobs, harmless) | {jobs[-1]: {**options}}


def overtaken_states(files: Iterable[str]) -> set[str]:
    """Returns the finished states of parts that have not run since another part found new work in a later round."""
    names = [name for file in files if (name := STATE_WITH_ROUND.fullmatch(file))]
    by_round = sorted(names, key=lambda name: int(name["round"]))
    latest = {
        name.group("job", "num_parts"): int(name["round"]) for name in by_round if "-worked" in name.string
    }
    return {
        name.string
        for name in names
        if "-finished-" in name.string and int(name["round"]) < latest.get(name.group("job", "num_parts"), 0)
    }


def states_from_progress(output: str) -> list[dict[str, Any]]:
    """Returns the fields of a `JobState` for the latest job of an output, or for each of its parts.

    Older outputs have no other states than their progress files. Files that are damaged or not gwm's are left out.
    """
    found = []
    for file in storage.list_details(output, is_deep=False, begins_with="progress"):
        if name := PROGRESS_FILES.fullmatch(posixpath.basename(file.url)):
            progress = _json_object(file.url)
            if {"command", "state"} <= progress.keys() and isinstance(progress.get("updated"), int | float):
                found.append((name, progress))
    if not found:
        return []
    latest_name, _ = max(found, key=lambda each: each[1]["updated"])
    inputs = _only_inputs(_json_object(storage.join(output, ownership.RECORD)))
    return [
        {
            "run": digest({"file": name.string}),
            "command": progress["command"],
            "state": progress["state"],
            "inputs": inputs,
            "part": name[1] and f"{name[1]}/{name[2]}",
            "has_begun": True,
            "progress": progress,
        }
        for name, progress in found
        if name[2] == latest_name[2]
    ]


def _only_inputs(record: dict[str, Any]) -> str:
    """Returns the path from an output's root to the inputs of its only job; empty if it may have had several jobs."""
    config = record.get("config", {})
    typed = config.get("images") or config.get("videos")
    if record.get("shared", True) or not typed:
        return ""
    names = [name for name in typed.split("/") if name not in ("", ".", "..")]
    root = [name for name in record["root"].split("/") if name]
    in_root = (count for count in range(len(names), 0, -1) if root[-count:] == names[:count])
    return "/".join(names[next(in_root, 0) :]) or "."


def _json_object(url: str) -> dict[str, Any]:
    """Returns the content of a JSON file; empty if it is missing or damaged."""
    with suppress(ValueError, TypeError, RecursionError):
        return dict(json.loads(storage.read_if_present(url) or b""))
    return {}
