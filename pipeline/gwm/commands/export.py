"""gwm export: writes masks, flow or a model in the formats of other tools.

A run writes each file that has changed atomically, and removes what is left of an earlier export. Equal inputs give
equal bytes. Images without a mask, or whose mask is out of date, are counted in `errors`. The writers are in
`extras/export/`, and those of events and tracks in `extras/recordings/export/`.
"""

import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from pkgutil import resolve_name
from typing import Any

from gwm.common.console import inform, say
from gwm.common.errors import GwmError
from gwm.config import ExportConfig
from gwm.extras.export.choice import read_choice
from gwm.extras.export.coco import write_coco, write_youtube_vis
from gwm.extras.export.counts import write_counts
from gwm.extras.export.cutouts import write_cutouts
from gwm.extras.export.flow import write_flo, write_kitti
from gwm.extras.export.folders import (
    write_davis,
    write_images,
    write_png,
    write_youtube_vos,
)
from gwm.extras.export.labels import write_cvat, write_label_studio, write_yolo
from gwm.extras.export.model_name import model_fields, thresholds_of
from gwm.extras.export.objects import WITH_TRACKS
from gwm.extras.export.parquet import write_parquet
from gwm.extras.export.prompts import write_prompts
from gwm.extras.export.shards import CheckedExport, first_failure, mask_dataset
from gwm.extras.export.single_file import check_single_file, open_single_file
from gwm.extras.export.tars import write_webdataset
from gwm.extras.recordings.export.mot import write_cvat_mot, write_mot
from gwm.extras.recordings.export.times import TABLES, write_table
from gwm.formats.confidences import written_min_confidence
from gwm.formats.dataset import Dataset
from gwm.formats.model import Model
from gwm.formats.provenance import predictions_rest_on
from gwm.formats.record import read_record
from gwm.io import storage
from gwm.resume.input_changes import CAUSES, Change, InputChanges, find_changes
from gwm.resume.moves import with_inputs_nearby
from gwm.tracking.registered_model import with_model_at_hand


def write_network(config: ExportConfig) -> Counter[str]:
    """Writes a model with its weights as one file: .onnx, or .pt2 for `torch.export.load`."""
    model = Model.open(str(config.model))
    exporters = model.capabilities.exporters
    if config.format not in exporters:
        formats = " or ".join(f"format={name}" for name in exporters)
        limit = f"is exported only with {formats}" if exporters else "cannot be exported"
        raise GwmError(f"{config.model} is {model.capabilities.name}, which {limit}.")
    if (tiles := model.default_tiles) > 1 and config.tiles is None:
        raise GwmError(
            f"{config.model} finds its small objects in {tiles} x {tiles} tiles, which an exported graph lacks: use "
            "gwm serve, or add tiles=1 and give the graph parts of your images."
        )
    try:
        exporter = resolve_name(exporters[config.format])
        content = exporter(model.predictor, model_fields(model.url, model.sha256, predictions_rest_on(model)))
    except ImportError as error:
        raise GwmError(
            f"format=onnx needs two more packages: pip install onnx onnxscript ({error})."
        ) from error
    with open_single_file(config.output) as file:
        file.write(content)
    return Counter()


Writer = Callable[[ExportConfig], Counter[str]]
"""A function that writes one format, and returns the counts for the summary."""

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
    "parquet": write_parquet,
    "counts": write_counts,
    **dict.fromkeys(TABLES, write_table),
    "mot": write_mot,
    "cvat_mot": write_cvat_mot,
}
FLOW_FORMATS: Mapping[str, Writer] = {"flo": write_flo, "kitti": write_kitti}
MODEL_FORMATS: Mapping[str, Writer] = dict.fromkeys(("torch_export", "onnx", "onnx_network"), write_network)
FORMATS = {"masks": MASK_FORMATS, "flow": FLOW_FORMATS, "model": MODEL_FORMATS}
"""The writers of all formats, by the option that names their source."""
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
"""The formats that contain the images, or need their sizes. By default, these are the inputs of the masks."""
WITH_OBJECTS = ("coco", "yolo", "yolo_boxes", "label_studio", "cvat", "prompts", "parquet", "counts")
"""The formats that contain the objects of single images and frames."""
VIDEO_TABLES = (*TABLES, "mot", "cvat_mot")
"""The formats that keep the results of a video that has been replaced. Its status in the tables says so."""


def export(config: ExportConfig) -> dict[str, Any]:
    """Writes the export, and returns its summary. Raises GwmError if the format is unknown or its source is missing."""
    start_s = time.monotonic()
    write = _choose_writer(config)
    _check_min_confidence_applies(config)
    if storage.exists(config.output) and not storage.is_folder(config.output):
        check_single_file(config.output)
    if config.masks is not None and (record := read_record(config.masks)):
        config = replace(config, decode=record.list_options(config.decode))
    if config.model is None:
        config = with_changes(config)
    with with_model_at_hand(config) as with_model_folder:
        counts = write(with_model_folder)
    if config.min_confidence is not None:
        _warn_of_missing_objects(config.min_confidence, config)
    failure = first_failure(config) if counts["errors"] and config.masks else None
    return {
        "command": "export",
        "format": config.format,
        "output": storage.absolute(config.output),
        **thresholds_of(config),
        **counts,
        **({"first_failure": failure} if failure else {}),
        "seconds": {"total": round(time.monotonic() - start_s, 3)},
    }


def with_changes(config: ExportConfig) -> CheckedExport:
    """Compares the masks or flow with their inputs, and warns of results that are out of date.

    Returns the config together with the changes. Raises GwmError if no result is left to export.
    """
    if config.flow is not None:
        source = with_inputs_nearby(Dataset.read(config.flow, kind="flow"))
    else:
        source = mask_dataset(config)
    choice = read_choice(config, source)
    if choice:
        config = replace(config, images=choice.images)
    if config.format in WITH_IMAGES:
        decode = replace(config.decode, value_range=config.decode.value_range or source.record.value_range)
        config = replace(config, images=config.images or source.record.inputs, decode=decode)
    chosen_inputs = choice.inputs if choice else ()
    changes = find_changes(
        source, config.images, config.decode, with_keys=config.format == "webdataset", only=chosen_inputs
    )
    left_out = _changes_to_leave_out(config.format)
    _report_outdated_results(changes, left_out)
    _report_inputs(changes, config.format)
    return CheckedExport.of(config, changes, left_out, choice)


def _changes_to_leave_out(format_name: str) -> tuple[Change, ...]:
    """Returns the changes of an input after which a format leaves out its result."""
    left_out: list[Change] = ["moved", "repeated"]
    if format_name not in VIDEO_TABLES:
        left_out.append("replaced")
    if format_name in WITH_IMAGES:
        left_out.append("deleted")
    return tuple(left_out)


def _report_outdated_results(changes: InputChanges, left_out: Collection[Change]) -> None:
    """Warns of each kind of change among the inputs. Raises GwmError if all results are left out."""
    found = {change for of_unit in changes.by_unit.values() for change in of_unit.values()}
    lost = found - {"repeated"}  # a repeated result has a twin that stays
    if lost and not changes.has_unchanged and lost.issubset(left_out):
        sentence = changes.sentence(max(lost), "and nothing else is left to export")
        raise GwmError(f"{sentence} If the inputs are not in {changes.spec}, give their path with images=.")
    for change in CAUSES:
        if change not in found:
            continue
        consequence = (
            "so the old result is left out" if change in left_out else "and the export has the old result"
        )
        say(f"gwm: {changes.sentence(change, consequence)}")


def _report_inputs(changes: InputChanges, format_name: str) -> None:
    """Tells the user of inputs that are not image files, that have no result yet, or that cannot be listed."""
    if format_name in ("coco", "cvat") and any(video.kind != "frames" for video in changes.videos):
        inform("gwm: these labels name pictures inside videos or archives, which format=images writes out.")
    if changes.num_new and format_name not in VIDEO_TABLES:
        say(f"gwm: {changes.sentence_of_new()}")
    if not changes.is_listed and format_name not in WITH_IMAGES:
        say(
            f"gwm: {changes.spec or 'the inputs'} cannot be listed, so inputs that were changed, added or deleted are "
            "not named: images= gives their path."
        )


def _check_min_confidence_applies(config: ExportConfig) -> None:
    """Raises GwmError if `min_confidence` is given for a format without objects."""
    formats = WITH_OBJECTS + WITH_TRACKS
    if config.min_confidence is not None and config.format not in formats:
        raise GwmError(
            f"format={config.format} has no objects with confidences: min_confidence is for {', '.join(formats)}."
        )


def _warn_of_missing_objects(min_confidence: float, config: ExportConfig) -> None:
    """Warns if the masks were written with a higher threshold, and so lack objects that `min_confidence` would keep."""
    written = written_min_confidence(mask_dataset(config).record)
    if min_confidence < written:
        say(
            f"gwm: {config.masks} was written with min_confidence={written:g}, so it has no objects below that: to get "
            f"them, segment into a new output with min_confidence={min_confidence:g}."
        )


def _choose_writer(config: ExportConfig) -> Writer:
    """Returns the function that writes the format. Raises GwmError unless its source, and no other, is given."""
    source = next((option for option, writers in FORMATS.items() if config.format in writers), None)
    if source is None:
        known = ", ".join(name for writers in FORMATS.values() for name in writers)
        raise GwmError(f"format={config.format} is not known: it is one of {known}.")
    given = [option for option in FORMATS if getattr(config, option) is not None]
    if given != [source]:
        raise GwmError(
            f"format={config.format} is exported from {source}: give {source}= and no other source."
        )
    return FORMATS[source][config.format]
