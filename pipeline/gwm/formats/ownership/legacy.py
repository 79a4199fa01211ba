"""Recognises gwm's files by their content, in outputs of the versions that wrote no receipts.

These rules describe what those versions wrote, so they never grow. Where one cannot tell a user's edit from gwm's own
file, as for `to_correct.txt` and most cut-outs, there is no rule, and the file stays.
"""

import json
import re
import struct
from collections.abc import Callable, Mapping
from contextlib import suppress
from io import BytesIO
from typing import Any

from gwm.formats.ownership.files import Proof
from gwm.io import storage

HEAD_BYTES = 4096
"""How much of a file is compared with the beginning that gwm gives it."""
MAX_JSON_BYTES = 2**28
"""A larger JSON file is not gwm's."""
VIDEO_DATA_BYTES = 2**20
"""The codec's settings lie within so many bytes of a video's data."""
MAX_INDEX_BYTES = 2**29
"""The index of a video takes about 2 MiB for each hour."""
PARQUET_FOOTER_BYTES = 2**16

UUID = r"[0-9a-f]{8}-[0-9a-f]{4}-5[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}"
HASH = r"[0-9a-f]{12,64}"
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


def _is_status(*keys: str) -> Proof:
    """Returns a proof that accepts a summary or a job's progress with these keys, also if it is cut off."""
    beginning = b'{\n "command": "'

    def is_cut_off(url: str) -> bool:
        return _json(url) is None and beginning.startswith(storage.read_bytes(url, 0, len(beginning)))

    return lambda url: _has_keys(*keys)(url) or is_cut_off(url)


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


def _is_rendered_video(url: str) -> bool:
    """Whether a video has the codec settings of an overlay or a cut-out, and has not passed through another program.

    gwm leaves out the name of the muxer, which FFmpeg and the editors that build on it write into every file.
    """
    index, head = _index_and_first_data(url)
    if b"VideoHandler" not in index or b"Lavf" in index:
        return False
    is_overlay = re.search(rb"x264 - core.{,999} bframes=0 .{,999} mbtree=0 crf=21\.0 ", head, re.DOTALL)
    is_cutout = b"ap4h" in index and b"apl0" in head
    return bool(is_overlay) or is_cutout


def _index_and_first_data(url: str) -> tuple[bytes, bytes]:
    """Returns the boxes of an MP4 or MOV file that precede its data, and the beginning of that data."""
    index = bytearray()
    with storage.open_read(url) as file:
        while (header := file.read(8)) and header[4:] != b"mdat":
            box_bytes = int.from_bytes(header[:4])
            if not len(header) <= box_bytes <= MAX_INDEX_BYTES - len(index):
                return b"", b""
            index += header + file.read(box_bytes - len(header))
        return bytes(index), file.read(VIDEO_DATA_BYTES)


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

PROOFS: Mapping[str, Proof] = {
    r"summary(-\d+-of-\d+)?\.json": _is_status("command", "units", "seconds"),
    r"progress(-\d+-of-\d+)?\.json": _is_status("command", "state", "done"),
    r"report\.html|report/(\d+|days|doubts|samples)\.html": _is_report,
    r"validation\.json": _has_only_keys(
        *("motion_agreement", "video_agreements", "disagreeing_videos", "unscored_videos", "doubtful_scenes"),
        *("warning", "examples"),
    ),
    r"scores\.parquet": _is_score_table,
    # Masks and flow
    r"regions\.json": _has_only_keys("roi", "ignore"),
    rf"students/{UUID}\.json": _has_keys("source", "keys"),
    rf"(students|work/cameras)/({UUID}|{HASH})\.safetensors": _is_safetensors,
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
    # The work folder
    r"work/videos\.txt": _begins(rb"((/|\w+://)[^\n]*\n)*(/|\w+://)[^\n]*\Z|(/|\w+://).{4000}"),
    r"work/known\.safetensors": _is_safetensors,
    r"sample\.json": _is_sample_index,
    r"references\.json": _has_only_keys("reference_frames"),
    r"pieces\.json": _has_only_keys("entries", "lacks_outlines"),
}
"""For each path of an output, what the content must be."""

WRITTEN_BEFORE_RECORD = re.compile(r"students/.*|work/cameras/.*")
"""What `gwm segment` trains before its output has a dataset.json, and with it a complete set of receipts."""
NESTED_KINDS = {"work/flow": "flow", "work/labels": "masks", "work/model": "model", "teacher": "model"}
"""The kinds of the nested outputs that have a dataset.json."""


def looks_own(output: str, path: str) -> bool:
    """Whether an existing file has the content that gwm gave a file at this path of an output."""
    url = storage.join(output, path)
    for pattern, proof in PROOFS.items():
        if re.fullmatch(pattern, path):
            return storage.size_bytes(url) == 0 or proof(url)  # a crash of the machine can leave it empty
    return path.lower().endswith((".mp4", ".mov")) and _is_rendered_video(url)


def looks_nested(output: str, folder: str) -> bool:
    """Whether a folder of an output, with the name of one of its nested outputs, was left by an unfinished run."""
    record = _record(output)
    if not record:
        weights = storage.join(output, folder, "segmenter.safetensors")
        return folder == "work/general" and storage.exists(weights) and _is_safetensors(weights)
    inner = _record(storage.join(output, folder))
    if inner and inner["kind"] != NESTED_KINDS.get(folder):
        return False
    if folder == "models/initial" and "initial_model_sha256" not in record["config"]:
        return False
    return not all(storage.exists(storage.join(output, name)) for name in ("segmenter.json", "summary.json"))


def _record(output: str) -> dict[str, Any]:
    """Returns the content of a folder's dataset.json; empty if it has none of gwm."""
    url = storage.join(output, "dataset.json")
    return dict(_json(url)) if storage.exists(url) and _has_keys("kind", "config")(url) else {}


def may_be_own_png(naming: str, content: bytes) -> bool:
    """Whether a file is encoded as the PNGs of an output with this naming were. That alone is no proof."""
    if naming == "released":  # its masks have a usual level of compression
        return content.startswith(b"\x89PNG")
    return is_encoded_as_by_gwm(content)


def shows_mask(content: bytes, row: Mapping[str, Any]) -> bool:
    """Whether a PNG has exactly the pixels of the mask in a shard's row."""
    from PIL import Image  # like the masks' codec, it is needed by few commands

    from gwm.formats.rle import decode_mask

    with suppress(OSError, ValueError), Image.open(BytesIO(content), formats=["PNG"]) as png:
        if png.mode == "L" and png.size == (row["width_px"], row["height_px"]):
            mask = decode_mask(row["mask_rle"], row["height_px"], row["width_px"])
            return png.tobytes() == (mask.astype("uint8") * 255).tobytes()
    return False
