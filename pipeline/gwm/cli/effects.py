"""The table of what each option of `segment`, `export` and `evaluate` needs to have an effect, and the warning if not.

The warning follows a command, because only then are its inputs and its model known. An option without a need always has
an effect, or sets a limit or resources, or is refused or warned of before the work where it does not fit.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import MISSING, dataclass, fields
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple

from gwm.cli.places import TABLES
from gwm.common.console import say
from gwm.common.errors import GwmError
from gwm.common.fingerprint import flatten
from gwm.extras.evaluate.layouts import IMAGES
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import entries_of
from gwm.inputs.kinds import ARCHIVE_SUFFIXES, PARQUET, suffix_of
from gwm.inputs.sources import find_images
from gwm.tracking.registered_model import model_folder

if TYPE_CHECKING:  # it loads the codecs
    from gwm.formats.model import Model


@dataclass(frozen=True)
class Finished:
    """A finished command. What it worked on is looked up only if an option depends on it."""

    config: Any
    summary: Mapping[str, Any]

    @cached_property
    def masks(self) -> Dataset:
        """The masks that it wrote or exported."""
        return Dataset.read(getattr(self.config, "masks", self.config.output), kind="masks")

    @cached_property
    def inputs(self) -> set[str]:
        """What it read: "stills", "videos", and the suffixes of videos and archives."""
        if self.summary["command"] == "evaluate":
            return {
                "stills" if name == IMAGES else "videos" for name in self.summary.get("sequences", [IMAGES])
            }
        found = set()
        for entry in (entry for rows in self.masks.rows() for entry in entries_of(rows)):
            found |= {"videos" if entry.is_video else "stills", suffix_of(entry.input_name)}
        return found

    @cached_property
    def has_seconds(self) -> bool:
        """Whether the times of any of its videos are known."""
        from gwm.extras.recordings.time_of_day import has_seconds
        from gwm.extras.recordings.videos import VideoMasks, shards_by_video

        videos = shards_by_video(self.masks.entries()).values()
        return any(has_seconds(VideoMasks(self.masks, shards[:1], self.config.decode)) for shards in videos)

    @cached_property
    def model(self) -> "Model":
        """The model that it was given, or that it trained."""
        from gwm.formats.model import Model

        config = self.config
        if getattr(config, "makes_model", False):
            return Model.open(str(self.masks.record.text("model")))
        return Model.open(model_folder(config.model, config.tracking, config.output))

    def merges(self, *kinds: str) -> bool:
        """Whether the model's regions had to be merged, for "stills" or "videos" among the inputs."""
        present = self.inputs & {*kinds}
        return any(self.model.predictor.merges_regions(still=kind == "stills") for kind in present)

    def reads_tables(self) -> bool:
        """Whether the inputs of `gwm segment` come from lists or Parquet files, or with metadata."""
        config = self.config
        first = next(find_images(config.images, frames=False, archives=True, limits=config.decode))
        return first.size_bytes is None or PARQUET in self.inputs or bool(config.keep_columns)


class Condition(NamedTuple):
    """A condition for an option's effect."""

    otherwise: str
    """Continues "This option has no effect" where the condition is not met. Its fields are filled from `run`."""
    is_met: Callable[[Finished], object]


def _formats(*names: str) -> Condition:
    return Condition(
        f"on this format, but only on {', '.join(names)}", lambda run: run.config.format in names
    )


STILLS = Condition("without still images", lambda run: "stills" in run.inputs)
VIDEOS = Condition("without videos", lambda run: "videos" in run.inputs)
SEQUENCES = Condition(
    "because no folder of images was read as a video",
    lambda run: not run.config.frames or "videos" in run.inputs,
)
TARS = Condition("without tar or zip files", lambda run: run.inputs & (ARCHIVE_SUFFIXES - {PARQUET}))
LISTS = Condition("without lists, Parquet files or metadata", Finished.reads_tables)
FULL_MODEL = Condition(
    "on per-camera networks, which made all masks; fast_path=false, with a new output, uses the full model",
    lambda run: "stills" in run.inputs or {*run.summary.get("ways", {}).values()} != {"direct"},
)
CAMERA_NETWORKS = Condition(
    "because no video suits a per-camera network with this model",
    lambda run: not run.config.fast_path or {*run.summary.get("ways", {}).values()} - {"full"},
)
HEAD = Condition(
    "unless an instance head finds the objects",
    lambda run: run.config.write_objects and run.model.finds_instances,
)
HEAD_ON_FRAMES = Condition(
    "on these videos: that takes a new output of gwm segment, a model with an instance head, and no fast_path=true",
    lambda run: "videos" not in run.inputs or run.masks.record.frames_as_stills,
)
TILED_FRAMES = Condition(
    "on these videos: that takes a model with an instance head, and no refine.use_flow=true",
    lambda run: "stills" in run.inputs or (run.model.finds_instances and not run.config.refine.use_flow),
)
FOREGROUND = Condition(
    "on {run.model.capabilities.name}", lambda run: run.model.capabilities.predicts_foreground
)
MERGING = Condition(
    "on a model that predicts the object directly", lambda run: run.merges("stills", "videos")
)
ANCHORS = Condition(MERGING.otherwise, lambda run: run.merges("videos"))
MERGER = Condition("without merge.features=backbone", lambda run: run.config.merge.features == "backbone")
GUIDED_FILTER = Condition(
    "with this refine.method", lambda run: run.config.refine.method not in ("none", "crf")
)
EXAMPLES = Condition("without examples=", lambda run: run.config.examples)
NEW_MODEL = Condition("because this command trains no model", lambda run: run.config.makes_model)
TRACKING = Condition("with tracking.uri=none", lambda run: run.config.tracking.uri != "none")
REPORT = Condition("without a report", lambda run: run.config.report.num_samples)
TRACKS = Condition("without write_objects=true", lambda run: run.config.write_objects)
SECONDS = Condition(
    "on videos that state no frame rate, without decode.frame_rate", lambda run: run.has_seconds
)
A_MODEL = Condition("on given masks, but only on a model", lambda run: run.config.model)
TRUE_MASKS = Condition("on the scores of objects and tracks", lambda run: "j_mean" in run.summary)
TRUTH = Condition(
    "without ground truth", lambda run: run.summary.keys().isdisjoint({"pseudo_labels", "only_in_new"})
)
NO_TRACKS = Condition("on the scores of tracks", lambda run: "hota" not in run.summary)
NO_MODEL = Condition("on the export of a model", lambda run: not run.config.model)
MASKS = Condition("on flow and models", lambda run: run.config.masks)
NO_EVENTS = Condition("on videos and events", lambda run: run.config.format not in ("videos", "events"))
CSV = Condition("on Parquet files", lambda run: not run.config.output.lower().endswith(PARQUET))

Table = Mapping[str, Sequence[Condition]]
"""The needs of options, several of which share a row. The name of a section stands for all its options."""

READING = (
    "decode.timeout_s decode.max_bytes decode.url_timeout_s decode.value_range decode.trust_lists decode.skip_noai "
    "decode.read_annotations decode.tiff_axes"
)
COLUMNS = "decode.tar_field decode.url_column decode.clip_column"
OF_JOBS: Table = {
    f"model images output allow_unfinished placement tracking.uri {READING}": [],
    "tracking.experiment tracking.system_metrics": [TRACKING],
}


def _of_inference(model: Condition) -> Table:
    return {
        "input_scales batch_size precision": [model],
        "merge.features refine.method refine.remove_bars": [model, FOREGROUND],
        "refine.crop_refinement refine.colour_cut refine.remove_specks refine.remove_faint_components": [
            model,
            FOREGROUND,
        ],
        "refine.radius_cells refine.epsilon": [model, FOREGROUND, GUIDED_FILTER],
        "flow refine.use_flow": [model, VIDEOS],
        "merge.method merge.drop_stray_parts": [model, MERGING],
        "merge.backbone merge.height_px": [model, MERGER, MERGING],
        "merge.drop_full_masks": [model, FOREGROUND, Condition(STILLS.otherwise, _sees_stills)],
        "anchor_frames": [model, VIDEOS, ANCHORS],
    }


def _sees_stills(run: Finished) -> bool:
    return "stills" in run.inputs or (
        run.summary["command"] == "segment" and run.masks.record.frames_as_stills
    )


NEEDS: Mapping[str, Table] = {
    "segment": {
        **OF_JOBS,
        **_of_inference(FULL_MODEL),
        "device examples min_object_score chunk_images keep_columns part prune retry_quarantined report": [],
        "max_failed_share": [],
        "write_segments write_objects write_alpha write_embeddings write_files cutouts decode.roi decode.ignore": [],
        "decode.stride decode.fps decode.frame_rate decode.start_s decode.end_s": [VIDEOS],
        "decode.tar_field": [TARS],
        "decode.url_column": [LISTS],
        "decode.clip_column": [VIDEOS, LISTS],
        "classes": [EXAMPLES],
        "tiles": [HEAD_ON_FRAMES],
        "min_confidence": [HEAD, HEAD_ON_FRAMES],
        "every_frame": [VIDEOS],
        "fast_path": [VIDEOS, CAMERA_NETWORKS],
        "tracks.max_hidden_s tracks.min_length_s": [VIDEOS, TRACKS, SECONDS],
        "tracks": [VIDEOS, TRACKS],
        "events.max_pause_s events.min_length_s": [VIDEOS, REPORT, SECONDS],
        "clock events": [VIDEOS, REPORT],
        "names": [STILLS],
        "frames": [SEQUENCES],
        "tracking.registered_model": [NEW_MODEL, TRACKING],
    },
    "evaluate": {
        **OF_JOBS,
        **_of_inference(A_MODEL),
        f"dataset data masks {COLUMNS}": [],
        "classes": [TRUTH],
        "protocol": [TRUTH, TRUE_MASKS],
        "device": [A_MODEL],
        "tiles": [A_MODEL, TILED_FRAMES],
        "report": [NO_TRACKS],
    },
    "export": {
        "format masks flow model output allow_unfinished zones metres_per_px": [],
        f"images {READING} {COLUMNS}": [NO_MODEL],
        "min_quality": [MASKS],
        "min_object_score": [MASKS, NO_EVENTS],
        "min_confidence": [MASKS, HEAD_ON_FRAMES],
        "background": [_formats("cutouts", "web_cutouts")],
        "crop": [
            _formats("cutouts", "web_cutouts"),
            Condition("on videos", lambda run: "videos" not in run.inputs),
        ],
        "polygons": [_formats("coco", "youtube_vis", "cvat")],
        "hidden": [_formats("tracks")],
        "tiles": [_formats("torch_export", "onnx", "onnx_network")],
        "spreadsheet decimal_comma": [_formats(*TABLES), CSV],
        "clock": [_formats("videos", "events", "objects")],
        "events": [_formats("videos", "events")],
    },
}


def needs_of(command: str, option: str) -> Sequence[Condition]:
    """Returns the needs of an option with its dotted name. Raises KeyError if the table lacks it."""
    for names, needs in NEEDS[command].items():
        if any(f"{option}.".startswith(f"{name}.") for name in names.split()):
            return needs
    raise KeyError(option)


def warn_of_idle_options(config: Any, words: Sequence[str], summary: Mapping[str, Any]) -> None:
    """Names the options that had no effect on a command: those among its `words`, and those that a file has changed."""
    if (command := summary["command"]) not in NEEDS:
        return
    required = {field.name: "" for field in fields(config) if field.default is MISSING}
    defaults, typed = flatten(type(config)(**required)), {word.partition("=")[0] for word in words}
    run, idle = Finished(config, summary), defaultdict[str, list[str]](list)
    for option, value in flatten(config).items():
        if option in typed or value != defaults[option]:
            with suppress(GwmError):  # the work is done, even if its model or inputs are gone by now
                if unmet := next((need for need in needs_of(command, option) if not need.is_met(run)), None):
                    idle[unmet.otherwise.format(run=run)].append(option)
    for otherwise, options in idle.items():
        say(f"gwm: {' and '.join(options)} {'have' if options[1:] else 'has'} no effect {otherwise}.")
