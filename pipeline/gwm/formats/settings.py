"""The settings that an output keeps from its first run, so that all its results fit together.

They are no options: a new output gets the defaults. `settings_of` derives those of an existing output from the keys
that its dataset.json has or lacks. This module alone knows which release introduced which key.

A changed method needs a setting only if it changes columns, names or the identity of units. Then add one here, and a
key for it to `keys_of_new_output`. After any other change, an older output goes on with the current method and says so,
even if it must redo temporary work. Some settings are older than this rule.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

Kind = Literal["flow", "masks", "model"]

PROBE_KEY = "probe"
"""A training whose dataset.json lacks this key began without a linear probe, and held no video out."""
TRAINING_KEYS = (PROBE_KEY, "steps_follow_batch", "teacher")
"""A training whose dataset.json lacks one of these keys began with an older method."""
DISTILLATION_KEY = "light_detector"
"""A distillation whose dataset.json lacks this key began with an older method, in which a teacher trained a ResNet."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OutputSettings:
    """How the jobs of one output read their inputs, compute, and write."""

    # Inputs
    reads_archives: bool = True
    """Whether `gwm segment` looks into tar, zip and Parquet files."""
    strips_url_queries: bool = True
    """Whether the names of images from the web leave out the URL's query, which may hold a signature."""
    reads_all_tar_fields: bool = False
    """Whether every field of a tar's samples is an input, unless `decode.tar_field` names one."""
    skips_noai_by_default: bool = True
    """Whether a web server's X-Robots-Tag can exclude an image while `decode.skip_noai` is unset."""
    reads_layouts: bool = True
    """Whether lists may name clips, and the annotation folders of known datasets are left out."""
    groups_recordings: bool = True
    """Whether clips, copies and resolutions of one video count as one recording."""

    # Flow
    samples_keyframes: bool = True
    """Whether a frame budget prefers frames just behind keyframes, which are quick to decode."""
    even_sampling_px: int = 0
    """Videos whose frames together have at most so many pixels are sampled evenly all the same."""

    # Training
    follows_frame_shape: bool = True
    """Whether MaskFormer and the U-Net train in the frames' aspect ratio. Stored labels depend on it."""

    # Masks
    allows_int8: bool = True
    """Whether `precision=auto` may choose int8."""
    prepares_stills_as_frames: bool = False
    """Whether still images pass through a small JPEG, and reach the network in their exact shapes, as frames do."""
    writes_keys: bool = True
    """Whether the shards have the columns `key`, `archive` and `position`. All shards must have the same columns."""
    writes_times: bool = True
    """Whether the shards have the columns `pts_s`, `box` and `object_boxes`. Without them, the report has no timelines,
    and events and tracks take their times from the videos."""
    writes_object_scores: bool = True
    """Whether the shards have the column `object_score`."""
    protects_cutouts_folder: bool = True
    """Whether `cutouts/` holds only cut-outs, and never the masks of an input folder of that name."""
    refuses_misfit_roi: bool = True
    """Whether a video fails if its region of interest clearly does not fit it. If not, there is a warning."""
    converts_roi_units: bool = True
    """Whether regions of interest are read in the units that their file states."""

    # Results that a rerun checks, because they may be wrong
    rechecks_frame_numbers: bool = False
    """Whether each video with results is checked once, and recomputed if its frames were numbered otherwise."""
    keeps_frames_of_begun_videos: bool = False
    """Whether a video with results keeps its choice of frames, where its time stamps would now give another."""
    recomputes_tiffs: bool = False
    """Whether each TIFF with results is computed once more, as it may have been misread. So may the value range."""
    rechecks_range_of_all_formats: bool = False
    """Whether that range is also compared with inputs that are no TIFFs, in which it may miss sparse objects."""


def keys_of_new_output(kind: Kind) -> dict[str, bool]:
    """Returns the keys of dataset.json for which `settings_of` gives the defaults."""
    of_all = ("samples", "layouts", "recordings", "tiff_axes", "tiff_assumptions")
    of_videos = ("frames_as_shown", "times_as_shown")
    of_kind = {
        "model": (*TRAINING_KEYS, DISTILLATION_KEY, "frame_shape"),
        "flow": (*of_videos, "keyframes"),
        "masks": (*of_videos, "auto_int8", "keys", "times", "object_scores", "few_shapes"),
    }
    return dict.fromkeys((*of_all, *of_kind[kind]), True)


def settings_of(record: Mapping[str, Any]) -> OutputSettings:
    """Returns the settings of the output with this dataset.json, whichever release wrote it."""

    def has(key: str) -> bool:
        return bool(record.get(key))

    def has_if_masks(key: str) -> bool:
        return bool(record.get(key, record["kind"] != "masks"))

    return OutputSettings(
        reads_archives=has_if_masks("keys"),
        strips_url_queries=has_if_masks("keys"),
        reads_all_tar_fields=not has("samples"),
        skips_noai_by_default=has("samples"),
        reads_layouts=has("layouts"),
        groups_recordings=has("recordings"),
        samples_keyframes=has("keyframes"),
        even_sampling_px=int(record["config"].get("even_sampling_px", 0)),
        follows_frame_shape=has("frame_shape") or record["kind"] != "model",
        allows_int8=has_if_masks("auto_int8"),
        prepares_stills_as_frames=not has_if_masks("few_shapes"),
        writes_keys=has_if_masks("keys"),
        writes_times=has_if_masks("times"),
        writes_object_scores=has_if_masks("object_scores"),
        protects_cutouts_folder=has("names"),
        refuses_misfit_roi=has("times_as_shown"),
        converts_roi_units=has("times_as_shown"),
        rechecks_frame_numbers=not has("frames_as_shown"),
        keeps_frames_of_begun_videos=not has("times_as_shown"),
        recomputes_tiffs=not has("tiff_assumptions"),
        rechecks_range_of_all_formats=not has("tiff_axes"),
    )
