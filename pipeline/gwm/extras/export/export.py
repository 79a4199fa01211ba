"""gwm export: masks, flow or a segmenter in formats of other tools.

Each run writes all files that differ, each in one piece, and leaves nothing of an earlier export (`written.py`). Equal
inputs give equal bytes. Images without a mask, or whose mask is out of date (`changes.py`), are counted in `errors`.
"""

import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from gwm.common.console import inform, say
from gwm.common.errors import GwmError
from gwm.config import ExportConfig
from gwm.extras.export.changes import CAUSES, Change, find_changes
from gwm.extras.export.choice import read_choice
from gwm.extras.export.coco import write_coco, write_youtube_vis
from gwm.extras.export.counts import write_counts
from gwm.extras.export.cutouts import write_cutouts
from gwm.extras.export.flow import write_flo, write_kitti
from gwm.extras.export.folders import (
    write_davis,
    write_images,
    write_png,
    write_webdataset,
    write_youtube_vos,
)
from gwm.extras.export.labels import write_cvat, write_label_studio, write_yolo
from gwm.extras.export.mot import write_cvat_mot, write_mot
from gwm.extras.export.prompts import write_prompts
from gwm.extras.export.shards import CheckedExport, mask_dataset
from gwm.extras.export.times import TABLES, write_table
from gwm.formats.confidences import written_min_confidence
from gwm.formats.dataset import Dataset
from gwm.formats.model import Model
from gwm.formats.record import read_record
from gwm.io import storage
from gwm.resume.moves import with_inputs_nearby
from gwm.tracking.registered_model import with_model_at_hand


def write_network(config: ExportConfig) -> Counter[str]:
    """A .pt2 file for torch.export.load, or an .onnx file with its weights in it."""
    model = Model.open(str(config.model))
    try:
        if model.is_compact:
            _write_compact_detector(config, model)
        else:
            _write_segmenter(config, model)
    except ImportError as error:
        raise GwmError(
            f"format=onnx needs two more packages: pip install onnx onnxscript ({error})."
        ) from error
    return Counter()


def _write_compact_detector(config: ExportConfig, model: Model) -> None:
    from gwm_model.extras.export_compact import export_compact_onnx

    if config.format != "onnx":
        raise GwmError(f"{config.model} is a compact detector, which is exported only with format=onnx.")
    storage.write_bytes(config.output, export_compact_onnx(model.compact_detector()))


def _write_segmenter(config: ExportConfig, model: Model) -> None:
    import torch

    from gwm_model.extras.export import export_onnx, export_program, graph_metadata

    segmenter = model.segmenter()
    if (tiles := segmenter.default_tiles) > 1:
        say(
            f"gwm: warning: this model finds its objects with tiles={tiles}, and the exported graph has no tiles. On "
            "whole images it will miss small objects that gwm segment, gwm.load and the servers find."
        )
    if config.format == "torch_export":
        with storage.open_write(config.output) as file:
            torch.export.save(export_program(segmenter), file, extra_files=graph_metadata(segmenter))
    else:
        storage.write_bytes(config.output, export_onnx(segmenter))


Writer = Callable[[ExportConfig], Counter[str]]

MASK_FORMATS: Mapping[str, Writer] = {
    "cutouts": write_cutouts,
    "web_cutouts": write_cutouts,
    "coco": write_coco,
    "images": write_images,
    "png": write_png,
    "webdataset": write_webdataset,
    "davis": write_davis,
    "youtube_vos": write_youtube_vos,
    "prompts": write_prompts,
    "youtube_vis": write_youtube_vis,
    "yolo": write_yolo,
    "yolo_boxes": write_yolo,
    "label_studio": write_label_studio,
    "cvat": write_cvat,
    "counts": write_counts,
    **dict.fromkeys(TABLES, write_table),
    "mot": write_mot,
    "cvat_mot": write_cvat_mot,
}
FLOW_FORMATS: Mapping[str, Writer] = {"flo": write_flo, "kitti": write_kitti}
MODEL_FORMATS: Mapping[str, Writer] = {"torch_export": write_network, "onnx": write_network}
FORMATS = {"masks": MASK_FORMATS, "flow": FLOW_FORMATS, "model": MODEL_FORMATS}
WITH_IMAGES = (
    "images",
    "cutouts",
    "web_cutouts",
    "webdataset",
    "davis",
    "youtube_vos",
    "yolo",
    "yolo_boxes",
    "label_studio",
)
"""Formats that hold the images, or need their size: unless others are named, those of which the masks were made."""
WITH_OBJECTS = ("coco", "yolo", "yolo_boxes", "label_studio", "cvat", "prompts", "counts")
WITH_TRACKS = ("youtube_vis", "tracks", "objects", "mot", "cvat_mot")
"""Formats that hold separate objects: of single images and frames, or throughout a video."""


def export(config: ExportConfig) -> dict[str, Any]:
    """Writes the format; returns the summary. GwmError for an unknown one, and where its input is missing."""
    began = time.monotonic()
    write = _writer(config)
    if config.min_confidence is not None and config.format not in (known := WITH_OBJECTS + WITH_TRACKS):
        raise GwmError(
            f"format={config.format} has no objects with confidences: min_confidence is for {', '.join(known)}."
        )
    if config.masks is not None and (record := read_record(config.masks)):
        config = replace(config, decode=record.list_options(config.decode))
    if config.model is None:
        config = with_changes(config)
    with with_model_at_hand(config) as at_hand:
        counts = write(at_hand)
    if config.min_confidence is not None:
        _say_if_lower(config.min_confidence, config)
    return {
        "command": "export",
        "format": config.format,
        "output": storage.absolute(config.output),
        **counts,
        "seconds": {"total": round(time.monotonic() - began, 3)},
    }


def with_changes(config: ExportConfig) -> CheckedExport:
    """Compares the masks or flow with their inputs, and says what is out of date. GwmError if everything is.

    The tables of videos keep a replaced video, with a status that tells of it.
    """
    is_flow, is_table = config.flow is not None, config.format in (*TABLES, "mot", "cvat_mot")
    output = (
        with_inputs_nearby(Dataset.read(str(config.flow), kind="flow")) if is_flow else mask_dataset(config)
    )
    if choice := read_choice(config, output):
        config = replace(config, images=choice.images)
    if config.format in WITH_IMAGES:
        decode = replace(config.decode, value_range=config.decode.value_range or output.record.value_range)
        config = replace(config, images=config.images or output.record.inputs, decode=decode)
    only = choice.inputs if choice else ()
    changes = find_changes(
        output, config.images, config.decode, with_keys=config.format == "webdataset", only=only
    )
    left_out: tuple[Change, ...] = ("moved", "repeated")
    left_out += () if is_table else ("replaced",)
    left_out += ("deleted",) if config.format in WITH_IMAGES else ()
    found = {change for own in changes.by_unit.values() for change in own.values()}
    if found and not changes.has_unchanged and found <= {*left_out}:
        sentence = changes.sentence(max(found), "and nothing else is left to export")
        raise GwmError(f"{sentence} If the inputs are not in {changes.spec}, give their path with images=.")
    for change in filter(found.__contains__, CAUSES):
        kept = "and the export has the old result"
        say(
            f"gwm: {changes.sentence(change, 'so the old result is left out' if change in left_out else kept)}"
        )
    if config.format in ("coco", "cvat") and any(each.kind != "frames" for each in changes.videos):
        inform("gwm: these labels name pictures inside videos or archives, which format=images writes out.")
    if changes.num_new and not is_table:
        say(f"gwm: {changes.sentence_of_new()}")
    if not changes.is_listed and config.format not in WITH_IMAGES:
        say(
            f"gwm: {changes.spec or 'the inputs'} cannot be listed, so inputs that were changed, added or deleted are "
            "not named: images= gives their path."
        )
    return CheckedExport.of(config, changes, left_out, choice)


def _say_if_lower(min_confidence: float, config: ExportConfig) -> None:
    """Tells the user if the masks lack objects that `min_confidence` would keep."""
    if min_confidence < (written := written_min_confidence(mask_dataset(config).record)):
        say(
            f"gwm: {config.masks} was written with min_confidence={written:g}, so it has no objects below that: to get "
            f"them, segment into a new output with min_confidence={min_confidence:g}."
        )


def _writer(config: ExportConfig) -> Writer:
    """The function that writes the format; GwmError where an input is missing, or does not belong to the format."""
    source = next((name for name, writers in FORMATS.items() if config.format in writers), None)
    if source is None:
        known = ", ".join(name for writers in FORMATS.values() for name in writers)
        raise GwmError(f"format={config.format} is not known: it is one of {known}.")
    for name in FORMATS:
        if (getattr(config, name) is None) == (name == source):
            raise GwmError(
                f"format={config.format} is exported from {source}: give {source}= and no other source."
            )
    return FORMATS[source][config.format]
