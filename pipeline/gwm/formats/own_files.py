"""Describes the files that gwm writes into its outputs, and how each differs from a user's file of the same name.

Outputs are copied between disks and buckets, and earlier versions kept no list of their files. So the evidence must be
in the file itself: its content has the form that gwm gives it, or its name is a hash that gwm computed.
"""

import json
import re
import sqlite3
import struct
from collections.abc import Callable, Mapping
from contextlib import closing
from typing import Any

from gwm.io import storage

Proof = Callable[[str], bool]
"""Reads the file at a URL, and returns whether its content shows that gwm wrote it."""

HEAD_BYTES = 4096
"""How much of a file is compared with the beginning that gwm gives it."""
MAX_JSON_BYTES = 2**28
"""A larger JSON file is not gwm's."""
VIDEO_HEAD_BYTES = 2**24
"""The index of a video comes first, and takes some megabytes for a video of hours. The codec's settings follow it."""
PARQUET_FOOTER_BYTES = 2**16

UUID = r"[0-9a-f]{8}-[0-9a-f]{4}-5[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}"
HASH = r"[0-9a-f]{12,64}"
CHECKPOINT = rf"step_\d{{9}}-{HASH}\.safetensors"
SAMPLED_IMAGE = r"(example-\d{3,}|input-\d{7,}-\d{7,})\.jpg"


def _json(url: str) -> Any:
    """Returns a file's parsed JSON, or None if it has none."""
    try:
        return json.loads(storage.read_bytes(url, 0, MAX_JSON_BYTES))
    except (ValueError, RecursionError):
        return None


def _has_keys(*keys: str) -> Proof:
    """Returns a proof that accepts a JSON object with all of these keys."""
    return lambda url: isinstance(content := _json(url), dict) and content.keys() >= {*keys}


def _has_only_keys(*keys: str) -> Proof:
    """Returns a proof that accepts a JSON object with some of these keys, and no others."""
    return lambda url: isinstance(content := _json(url), dict) and bool(content) and content.keys() <= {*keys}


def _is_list_of(is_item: Callable[[Any], bool]) -> Proof:
    """Returns a proof that accepts a JSON list of such items."""
    return lambda url: isinstance(content := _json(url), list) and all(map(is_item, content))


def _begins(pattern: bytes) -> Proof:
    """Returns a proof that accepts a file whose first bytes match a regular expression."""
    return lambda url: re.match(pattern, storage.read_bytes(url, 0, HEAD_BYTES), re.DOTALL) is not None


def _is_labelled_input(item: Any) -> bool:
    """Whether an item is the pair of an input's name and a frame index or null."""
    return (
        isinstance(item, list)
        and len(item) == 2
        and isinstance(item[0], str)
        and not isinstance(item[1], str)
    )


def _is_training_metric(item: Any) -> bool:
    return isinstance(item, dict) and "step" in item


def _is_progress(url: str) -> bool:
    """Whether a file is a job's progress, also if it is cut off: a damaged one must not keep the job from resuming."""
    if _has_keys("command", "state", "done")(url):  # first, because every update of the progress asks this
        return True
    beginning = b'{\n "command": "'
    return _json(url) is None and beginning.startswith(storage.read_bytes(url, 0, len(beginning)))


def _is_sample_index(url: str) -> bool:
    return isinstance(content := _json(url), dict) and all(
        re.fullmatch(SAMPLED_IMAGE, key) for key in content
    )


def _is_score_table(url: str) -> bool:
    """Whether a Parquet file has the columns of scored masks, objects or tracks."""
    size = storage.size_bytes(url)
    footer = storage.read_bytes(url, max(0, size - PARQUET_FOOTER_BYTES), size)
    tables = ((b"sequence", b"frame_index"), (b"true_objects", b"matched_objects"), (b"sequence", b"hota"))
    return footer.endswith(b"PAR1") and any(all(name in footer for name in names) for names in tables)


def _is_tracking_store(url: str) -> bool:
    """Whether an SQLite file is an MLflow store with a run of gwm, or one without any run yet."""
    try:
        with closing(sqlite3.connect(storage.absolute(url))) as store:
            tables = {
                name for (name,) in store.execute("SELECT name FROM sqlite_master WHERE type = 'table'")
            }
            if not {"runs", "tags"} <= tables:
                return not tables or "experiments" in tables  # its creation was interrupted
            has_own_run = store.execute("SELECT 1 FROM tags WHERE key LIKE 'gwm.%'").fetchone()
            return bool(has_own_run) or not store.execute("SELECT 1 FROM runs").fetchone()
    except sqlite3.Error:
        return False


def _is_rendered_video(url: str) -> bool:
    """Whether a video has the codec settings of an overlay or a cut-out, and has not passed through another program.

    gwm leaves out the name of the muxer, which FFmpeg and the editors that build on it write into every file.
    """
    head = storage.read_bytes(url, 0, VIDEO_HEAD_BYTES)
    index = head.partition(b"mdat")[0]
    if b"VideoHandler" not in index or b"Lavf" in index:
        return False
    is_overlay = re.search(rb"x264 - core.{,999} bframes=0 .{,999} mbtree=0 crf=21\.0 ", head, re.DOTALL)
    is_cutout = b"ap4h" in index and b"apl0" in head
    return bool(is_overlay) or is_cutout


def is_encoded_as_by_gwm(png: bytes) -> bool:
    """Whether a PNG has zlib's fastest level, as gwm's masks and cut-outs have. Image editors use higher levels."""
    offset = len(b"\x89PNG\r\n\x1a\n")
    while offset + 10 <= len(png):
        length, kind, _, zlib_flags = struct.unpack_from(">I4sBB", png, offset)
        if kind == b"IDAT":
            return bool(zlib_flags >> 6 == 0)
        offset += length + 12
    return False


_is_jpeg = _begins(rb"\xff\xd8\xff")
_is_safetensors = _begins(rb".{4}\0{4}\{\"")
_is_report = _begins(
    rb"\s*<!doctype html>\s*<html lang=\"en\">\s*<head>\s*<meta charset=\"utf-8\">\s*"
    rb"<meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; img-src data:"
)

HASHED_NAMES = re.compile(
    rf"(shards|skipped)/{UUID}\.parquet|quarantine/{UUID}\.json"
    rf"|ledger/\d{{10}}\.\d{{6}}-[0-9a-f]{{8}}\.parquet|ledger/checked[-\w]*/{HASH}"
    rf"|(object-limit|unfamiliar-images)/{UUID}\.\d+\.json"
    rf"|students/({UUID}|{HASH})\.(json|safetensors)|cameras/{UUID}\.safetensors"
    r"|(overlays|tracks|events)/[0-9a-f]{16}(-[-\w]+(\.\w+)?|\.npz)"
    rf"|labels/{HASH}\.(parquet|bin)|instances/\d+-labels/\d+-{HASH}[-\w]*\.bin"
    rf"|(training|instances/\d+)/{CHECKPOINT}"
)
"""Paths that contain a hash which gwm computed. In an output that gwm has begun, such a file is its own even if it is
damaged, so that a rerun can replace it."""

PROOFS: Mapping[str, Proof] = {
    r"dataset\.json": _has_keys("kind", "config"),
    r"summary(-\d+-of-\d+)?\.json": _has_keys("command", "units", "seconds"),
    r"progress(-\d+-of-\d+)?\.json": _is_progress,
    r"report\.html|report/(\d+|days|doubts|samples)\.html": _is_report,
    r"validation\.json": _has_only_keys(
        *("motion_agreement", "video_agreements", "disagreeing_videos", "unscored_videos", "doubtful_scenes"),
        *("warning", "examples"),
    ),
    r"mlflow\.db": _is_tracking_store,
    r"scores\.parquet": _is_score_table,
    r"\.gwm_export(\.[0-9a-f]{32})?": _begins(rb"[{\[]"),  # also if it is damaged
    r"\.gwm_export-[^/]+\.md5": _begins(rb"([0-9a-f]{32}\n)+\Z"),
    # Masks and flow
    r"quarantine/[^/]+\.json": _has_keys("unit", "source", "stage", "reason", "traceback"),
    r"regions\.json": _has_only_keys("roi", "ignore"),
    r"to_correct\.txt": _begins(rb"([^\n]+\.\w+\n){1,5}\Z"),
    r"chunk-sizes/\d+": _begins(rb"\n\Z"),
    rf"students/{UUID}\.json": _has_keys("source", "keys"),
    rf"(students|cameras)/({UUID}|{HASH})\.safetensors": _is_safetensors,
    # Models
    r"segmenter\.json": _has_keys("format_version"),
    r"segmenter\.safetensors": _is_safetensors,
    r"metrics\.json": _is_list_of(_is_training_metric),
    r"flow\.json": _has_keys("digest", "num_shards"),
    r"flow-units\.txt": _begins(UUID.encode()),
    r"held_out\.json": _has_keys("builtin", "trained", "frames"),
    r"instance_head\.json": _has_keys("labels", "agreement"),
    r"validation-images\.txt": _begins(rb"(/|\w+://)[^\n]*\n\Z"),
    r"examples\.json": _is_list_of(_is_labelled_input),
    r"typical\.json": _has_keys("images", "rows"),
    r"distillation\.json": _has_keys("teacher", "labelled_images"),
    r"quick": _begins(rb"gwm "),
    r"pictures/(step_\d{6,}|(instance_labels|objects)_\d\d+|\d+-(teacher|detector|motion))\.jpg": _is_jpeg,
    r"pictures/held_out_\d\d+_(pseudo-label|built-in_mask|trained_mask)\.jpg": _is_jpeg,
    # What Ray Train writes beside the checkpoints
    r"training/\.validate_storage_marker": _begins(rb"(VALIDATE_STORAGE_MARKER)?\Z"),
    r"training/checkpoint_manager_snapshot\.json": _has_keys("checkpoint_results"),
    # The work folder
    r"videos\.txt": _begins(rb"((/|\w+://)[^\n]*\n)*(/|\w+://)[^\n]*\Z|(/|\w+://).{4000}"),
    r"known\.safetensors": _is_safetensors,
    r"sample\.json": _is_sample_index,
    rf"(sample|references)/{SAMPLED_IMAGE}": _is_jpeg,
    r"references\.json": _has_only_keys("reference_frames"),
    r"corrections/(input-\d{7,}|stills)\.json": _has_only_keys("corrected_images"),
    r"pieces\.json": _has_only_keys("entries", "lacks_outlines"),
    rf"pieces/{SAMPLED_IMAGE}-\d+\.safetensors": _is_safetensors,
}
"""For the other paths that gwm uses, what the content must be."""

NESTED = (
    r"(?:(?:work|flow|model|labels|start|general|teacher|co-teacher|trained|interim|without-examples"
    r"|models/initial)/)*"
)
"""The folders in which one output holds another. A file in any other folder is not this output's."""

WRITTEN_BEFORE_RECORD = re.compile(
    r"(summary|progress)[-\w]*\.json|report\.html|scores\.parquet|students/.*|work/(general|cameras)/.*"
)
"""Paths that gwm also writes into folders without dataset.json: scores, and what `gwm segment` trains first."""

_REPORTS = ("summary.json", "progress.json", "report.html")
_SHARDS = (*_REPORTS, "regions.json", "shards/", "skipped/", "quarantine/", "ledger/")
_MODEL = (*_REPORTS, "segmenter.json", "segmenter.safetensors", "validation.json", "pictures/")
_TRAINING = (
    "metrics.json",
    "flow.json",
    "flow-units.txt",
    "held_out.json",
    "instance_head.json",
    "training/",
)

TEMPORARY: Mapping[str, tuple[str, ...]] = {
    "train": ("labels/", "instances/", "models/initial/"),
    "adapt": (
        *("work/videos.txt", "work/known.safetensors"),
        *("work/flow/", "work/model/", "work/start/", "work/general/", "work/cameras/"),
    ),
    "distill": (
        *("work/sample.json", "work/pieces.json", "work/sample/", "work/labels/", "work/pieces/"),
        *("work/training/", "work/trained/", "work/interim/", "work/co-teacher/"),
        *("work/references.json", "work/references/", "work/corrections/", "work/flow/"),
    ),
}
"""For each command that trains, the files and folders of its output that it needs only until the model is written."""

PATHS: Mapping[str, tuple[str, ...]] = {
    "prepare": _SHARDS,
    "segment": (
        *(
            *_SHARDS,
            "validation.json",
            "to_correct.txt",
            "chunk-sizes/",
            "object-limit/",
            "unfamiliar-images/",
        ),
        *("students/", "overlays/", "tracks/", "events/", "report/"),
    ),
    "train": (*_MODEL, *_TRAINING, "validation-images.txt", *TEMPORARY["train"]),
    "adapt": (*_MODEL, "examples.json", "typical.json", "quick", "without-examples/", *TEMPORARY["adapt"]),
    "distill": (
        *_MODEL,
        "examples.json",
        "metrics.json",
        "distillation.json",
        "teacher/",
        *TEMPORARY["distill"],
    ),
    "evaluate": (*_REPORTS, "scores.parquet"),
    "demo": ("summary.json", "report.html"),
}
"""For each command, the files and folders of its output, besides dataset.json and those named after inputs."""

_ANY_NAME = re.compile(f"{NESTED}(?:{'|'.join([HASHED_NAMES.pattern, *PROOFS])})")
_HASHED_URL = re.compile(f"(?:^|/)(?:{HASHED_NAMES.pattern})$")
_PROOFS_OF_URLS = [(re.compile(f"(?:^|/)(?:{path})$"), proof) for path, proof in PROOFS.items()]


def is_reserved(path: str) -> bool:
    """Whether gwm could write a file at this path, which is relative to an output."""
    return _ANY_NAME.fullmatch(path) is not None


def has_hashed_name(url: str) -> bool:
    """Whether a URL ends in one of the HASHED_NAMES."""
    return _HASHED_URL.search(url) is not None


def has_own_content(url: str) -> bool:
    """Whether an existing file has the content that gwm gives a file of its name."""
    for pattern, proof in _PROOFS_OF_URLS:
        if pattern.search(url):
            return storage.size_bytes(url) == 0 or proof(url)  # a crash of the machine can leave it empty
    return url.lower().endswith((".mp4", ".mov")) and _is_rendered_video(url)
