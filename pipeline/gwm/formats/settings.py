"""The settings that an output keeps from its first run, so that all its results are made alike.

They are no options: a new output gets the defaults. `settings_of` derives those of an existing output from the keys
that its dataset.json has or lacks, and is the only code that knows which release introduced what. To change a result
for new outputs only, add a setting here, and a key for it to `keys_of_new_output`.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

Kind = Literal["flow", "masks", "model"]
TiffCheck = Literal["decoding", "assumptions"]
"""A search for results of misread TIFFs. `decoding` finds those whose axes and bands were ignored. `assumptions` finds
those with a wrong guess about unnamed axes, the main image, a fourth band or pixels without data."""

TIFF_CHECKS: Mapping[TiffCheck, str] = {"decoding": "tiff_axes", "assumptions": "tiff_assumptions"}
"""For each check, the key in dataset.json of the outputs that do not need it."""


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
    trains_probe: bool = True
    """Whether the default head gets a linear probe, and some videos are held out to judge it."""
    scales_steps_with_batch: bool = True
    """Whether the default number of steps falls as the batch grows."""
    keeps_initial_instance_head: bool = True
    """Whether the instance head of the initial model is trained further, and not replaced by a new one."""
    may_label_with_sam: bool = True
    """Whether SAM 2 may outline the instance head's labels. If not, they are connected components."""
    calibrates_instance_head: bool = True

    # Distillation
    distills_light_network: bool = True
    """Whether a teacher's labels train the light network, with steps that grow with the examples. If not, a ResNet."""
    corrects_labels_by_motion: bool = True
    """Whether what moves in the videos corrects the teacher's labels, unless there are examples."""

    # Masks
    allows_int8: bool = True
    """Whether `precision=auto` may choose int8."""
    prepares_stills_as_frames: bool = False
    """Whether still images pass through a small JPEG, and reach the network in their exact shapes, as frames do."""
    writes_keys: bool = True
    """Whether the shards have the columns `key`, `archive` and `position`. All shards must have the same columns."""
    writes_times: bool = True
    """Whether the shards have the columns `pts_s` and `box`."""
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
    due_tiff_checks: tuple[TiffCheck, ...] = ()
    """The checks that each TIFF with results must pass once. The recorded value range is doubtful if there are any."""
    rechecks_range_of_all_formats: bool = False
    """Whether that range is also compared with inputs that are no TIFFs, in which it may miss sparse objects."""


def keys_of_new_output(kind: Kind) -> dict[str, bool]:
    """Returns the keys of dataset.json for which `settings_of` gives the defaults."""
    of_all = ("samples", "layouts", "recordings", *TIFF_CHECKS.values())
    of_videos = ("frames_as_shown", "times_as_shown")
    of_kind = {
        "model": ("probe", "steps_follow_batch", "teacher", "light_detector"),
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
        trains_probe=has("probe"),
        scales_steps_with_batch=has("steps_follow_batch"),
        keeps_initial_instance_head=has("teacher"),
        may_label_with_sam=has("teacher"),
        calibrates_instance_head=has("teacher"),
        distills_light_network=has("light_detector"),
        corrects_labels_by_motion=has("light_detector"),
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
        due_tiff_checks=tuple(check for check, key in TIFF_CHECKS.items() if not has(key)),
        rechecks_range_of_all_formats=not has("tiff_axes"),
    )
