"""Released names that have moved or changed, and their names today. gwm itself uses none of the former ones.

The table is frozen: all that it has keeps working, so an entry follows its name when that moves again. Only the names
of `gwm.__all__` and `gwm_model.__all__` get new entries.
"""

MOVED = {
    ("gwm", "gwm.engine"): "job planning run stage",
    ("gwm", "gwm.extras.serve"): "add_masks finder",
    ("gwm.commands", "gwm.extras.adapt"): "adapt",
    ("gwm.commands", "gwm.extras.demo"): "demo",
    ("gwm.commands", "gwm.extras.evaluate"): "evaluate",
    ("gwm.commands", "gwm.extras.review"): "review",
    ("gwm.commands", "gwm.extras.serve"): "listening serve",
    ("gwm.common", "gwm.io"): "config_paths listing retries s3 storage storage_errors web_client",
    ("gwm.datasets", "gwm.flow"): "flow_files",
    ("gwm.datasets", "gwm.formats"): (
        "checkpoints comparison dataset flow_reader flow_record input_index masks model names record "
        "shard_index side_files validation"
    ),
    ("gwm.datasets", "gwm.resume"): "budget lost_files moves to_do units verify",
    ("gwm.evaluation", "gwm.extras.evaluate"): "score_model score_sequence validation_images",
    ("gwm.export", "gwm.extras.export"): (
        "coco cutouts export flow folders labels mot objects prompts shards tables times track_rows"
    ),
    ("gwm.formats", "gwm.labels"): "annotations mask_files",
    ("gwm.formats.label_files", "gwm.labels.label_files"): "coco entries labelme voc yolo",
    ("gwm.formats.truth", "gwm.labels.truth"): (
        "classes datasets files frame_numbers objects pairing pictures splits"
    ),
    ("gwm.learning", "gwm.extras.adapt"): (
        "example_images examples motion photographs plan sampled_motion see_photographs steps"
    ),
    ("gwm.learning", "gwm.extras.recordings"): "check",
    ("gwm.masks", "gwm.extras.recordings"): "videos",
    ("gwm.masks", "gwm.extras.render"): "mask_runs overlays write_overlay",
    ("gwm.media", "gwm.extras.demo"): "scenes",
    ("gwm.media", "gwm.extras.render"): "cutouts video_writer",
    ("gwm.media", "gwm.inputs"): "clip_lists lists metadata_files sandbox search sources tables",
    ("gwm.media", "gwm.media.ffmpeg"): "mp4",
    ("gwm.recordings", "gwm.extras.recordings"): (
        "changes check events file_names scenery status time_of_day videos"
    ),
    ("gwm.recordings", "gwm.extras.recordings.students"): "cameras",
    ("gwm.recordings", "gwm.extras.render"): "mask_runs",
    ("gwm.recordings.report", "gwm.extras.recordings.report"): "event_files pages section timeline",
    ("gwm.recordings.students", "gwm.extras.recordings.students"): (
        "camera_teacher cameras job model_teacher predictors records stages"
    ),
    ("gwm.recordings.tracks", "gwm.extras.recordings.tracks"): "files job stages",
    ("gwm.report", "gwm.extras.recordings.report"): "event_files timeline",
    ("gwm.report", "gwm.extras.render"): "overlays",
    ("gwm.roi", "gwm.extras.recordings"): "zones",
    ("gwm.runtime", "gwm.engine"): (
        "bottleneck device_faults executor failures feed job_run progress progress_relay ray_start "
        "resources shared_state waiting workers workload"
    ),
    ("gwm.runtime", "gwm.extras.serve"): "served_model",
    ("gwm.runtime", "gwm.tracking"): "mlflow_logger mlflow_models mlflow_run registered_model",
    ("gwm.scoring", "gwm.extras.adapt"): "example_files",
    ("gwm.scoring", "gwm.extras.evaluate"): "layouts metrics mot_files plan predictions table track_metrics",
    ("gwm.scoring", "gwm.labels"): "annotations mask_files",
    ("gwm.stages", "gwm.extras.adapt"): "see_photographs",
    ("gwm.stages", "gwm.extras.evaluate"): "score_model score_sequence",
    ("gwm.stages", "gwm.extras.render"): "write_overlay",
    ("gwm.stages", "gwm.flow"): "decode_clip estimate_flow plan_clips write_flow_shard",
    ("gwm.stages", "gwm.masks"): "load_chunk plan_chunks segment_images",
    ("gwm.stages", "gwm.released"): "write_mask_shard",
    ("gwm.training", "gwm.extras.adapt"): "photographs",
    ("gwm.training", "gwm.formats"): "checkpoints",
    ("gwm_model", "gwm_model.extras"): "export",
    ("gwm_model", "gwm_model.flow"): "motion raft raft_weights",
    ("gwm_model", "gwm_model.image_io"): "decoding originals tiff value_range",
    ("gwm_model", "gwm_model.inference"): "merge object_finder stray_parts",
    ("gwm_model", "gwm_model.learning"): "objective training",
    ("gwm_model", "gwm_model.networks"): "appearance backbone dinov2 heads precision segmenter",
    ("gwm_model", "gwm_model.postprocessing"): "colour_cut graph_cut",
    ("gwm_model.cameras", "gwm_model.extras.cameras"): "teacher",
    ("gwm_model.inference", "gwm_model.extras"): "export",
    ("gwm_model.inference", "gwm_model.extras.cameras"): "student",
    ("gwm_model.inference", "gwm_model.flow"): "flow_refinement",
    ("gwm_model.learning", "gwm_model.extras.adapt"): "examples",
    ("gwm_model.learning", "gwm_model.extras.cameras"): "distillation fitting",
    ("gwm_model.postprocessing", "gwm_model.inference"): "postprocess",
    ("gwm_model.postprocessing", "gwm_model.released"): "tracking",
    ("gwm_model.scene", "gwm_model.extras.cameras"): "views",
    ("gwm_model.tiff", "gwm_model.image_io.tiff"): "axes layout no_data opacity pages pixels reader stream",
    ("gwm_model.tracks", "gwm_model.extras.tracks"): "composites detection joins linking separator singles",
    ("gwm_model.tracks", "gwm_model.postprocessing"): "boxes",
    ("pipeline", "gwm.commands"): "prepare segment train",
    ("pipeline", "gwm.extras.adapt"): "adapt",
    ("pipeline", "gwm.extras.demo"): "demo",
    ("pipeline", "gwm.extras.evaluate"): "evaluate",
    ("pipeline.runtime", "gwm.common"): "local_ray",
}
"""A former package and today's -> the modules that have moved between them under the same name."""

MODULES = {
    **{f"{old}.{name}": f"{new}.{name}" for (old, new), names in MOVED.items() for name in names.split()},
    "gwm.cli.from_python": "gwm.library.commands",
    "gwm.cli.last_words": "gwm.cli.final_summary",
    "gwm.common.missing_packages": "gwm.common.errors",
    "gwm.datasets.ledger": "gwm.formats.manifest",
    "gwm.datasets.samples": "gwm.report.page",
    "gwm.extras.recordings.students.quick_model": "gwm.extras.recordings.students.fallback_model",
    "gwm.learning.flow": "gwm.flow.job",
    "gwm.learning.review_session": "gwm.extras.review.session",
    "gwm.learning.students": "gwm.extras.recordings.students.job",
    "gwm.recordings.students.quick_model": "gwm.extras.recordings.students.fallback_model",
    "gwm.report.adaptation": "gwm.extras.adapt.report",
    "gwm.report.recordings": "gwm.extras.recordings.report.pages",
    "gwm.report.scores": "gwm.extras.evaluate.report",
    "gwm.runtime.engine": "gwm.engine.executor",
    "gwm.runtime.run": "gwm.engine.job_run",
    "gwm.runtime.track_videos": "gwm.extras.recordings.tracks.job",
    "gwm.runtime.tracking": "gwm.tracking.mlflow_logger",
    "gwm.stages.distil": "gwm.extras.recordings.students.model_teacher",
    "gwm.stages.teach_camera": "gwm.extras.recordings.students.camera_teacher",
    "gwm.stages.track_objects": "gwm.extras.recordings.tracks.stages",
    "gwm_model.cameras.quick_model": "gwm_model.extras.cameras.fallback_model",
    "gwm_model.cut_out": "gwm_model.postprocessing.matting",
    "gwm_model.cuts": "gwm_model.flow.shots",
    "gwm_model.extras.cameras.quick_model": "gwm_model.extras.cameras.fallback_model",
    "gwm_model.cameras.teaching": "gwm_model.extras.cameras.pseudo_label_training",
    "gwm_model.extras.cameras.teaching": "gwm_model.extras.cameras.pseudo_label_training",
    "gwm_model.extras.tracks.teaching": "gwm_model.extras.tracks.fine_tuning",
    "gwm_model.flow_refine": "gwm_model.flow.flow_refinement",
    "gwm_model.labels": "gwm_model.postprocessing.components",
    "gwm_model.learning.linear_probe": "gwm_model.extras.adapt.still_image_probe",
    "gwm_model.newer_flow": "gwm_model.flow.ptlflow_networks",
    "gwm_model.objects": "gwm_model.released.tracking",
    "gwm_model.optical_flow": "gwm_model.flow.estimator",
    "gwm_model.photographs": "gwm_model.extras.adapt.still_image_probe",
    "gwm_model.postprocessing.instances": "gwm_model.released.objects",
    "gwm_model.postprocessing.votes": "gwm_model.released.objects",
    "gwm_model.refine": "gwm_model.postprocessing.upsampling",
    "gwm_model.second_look": "gwm_model.inference.crop_refinement",
    "gwm_model.tensor_files": "gwm_model.networks.weights",
    "gwm_model.tracks.teaching": "gwm_model.extras.tracks.fine_tuning",
    "pipeline.common.rows": "gwm.resume.units",
    "pipeline.runtime.device": "gwm.engine.resources",
    "pipeline.stages.refine_masks": "gwm.masks.segment_images",
}
"""Former module -> today's. Any other `pipeline.x` is `gwm.x`."""

PACKAGES = {former.rpartition(".")[0] for former in MODULES} - MODULES.keys()
"""The packages that held former modules. Those that are gone can still be imported, and are empty."""


def _moved(module: str, names: str) -> dict[str, str]:
    """Returns the entries of NAMES for names that are the same today, but in another module."""
    return {name: f"{module}:{name}" for name in names.split()}


NAMES = {
    "gwm_model.config": _moved("gwm_model.detector.settings", "Calibration"),
    "gwm_model.images": {
        "GUIDE_SIDE_PX": "DOWNSCALED_SIDE_PX",
        "encode_guide": "encode_downscaled",
        "guide_size": "downscaled_size",
    },
    "gwm_model.inference.crop_refinement": {
        "FIRST_COUNTS": "FIRST_PASS_WEIGHT",
        "LARGEST_PART": "LARGEST_CROP",
        "PART_SCALE": "CROP_SCALE",
        "look_again": "refine_by_crops",
    },
    "gwm_model.flow.flow_refinement": _moved(
        "gwm_model.learning.self_training", "self_training_loss sharpened"
    ),
    "gwm_model.inference.object_finder": {
        "ObjectFinder.alike": "gwm_model.released.wrappers:alike",
        "ObjectFinder.see": "gwm_model.released.wrappers:see",
        "ObjectFinder.see_frames": "gwm_model.released.wrappers:see_frames",
        "ObjectFinder.known": "ObjectFinder.cached_logits",
        "Seen": "NetworkOutput",
        "WHOLE_PICTURE": "gwm_model.inference.merge:FULL_MASK",
        "objects_among": "drop_full_masks",
        "usual_batch_size": "default_batch_size",
    },
    "gwm_model.extras.adapt.still_image_probe": {
        "FRINGE": "HALO",
        "fitted_layer": "fit_probe",
        "have_fringe": "have_halo",
        "learn_photo_layer": "learn_linear_probe",
        "own_objects": "initial_pseudo_labels",
        "without_fringe": "without_halo",
        "PhotoLayer": "LinearProbe",
    },
    "gwm_model.inference.stray_parts": {"remove_stray_parts": "drop_known_stray_parts"},
    "gwm_model.learning.objective": {
        **_moved("gwm_model.flow.motion", "NOISE_PX"),
        "expected_residual": "gwm_model.released.wrappers:expected_residual",
    },
    "gwm_model.networks.backbone": _moved("gwm_model.networks.hub", "HUB_FILE cached_dinov2"),
    "gwm_model.networks.heads": {"PhotoLayer": "LinearProbe"},
    "gwm_model.networks.segmenter": {
        "Segmenter.see": "Segmenter.forward_scale",
        "Segmenter.with_photo_layer": "Segmenter.with_linear_probe",
    },
    "gwm_model.postprocessing.graph_cut": {"Links": "Edges"},
    "gwm_model.released.tracking": {"HEIR_SHARE": "SPLIT_SHARE"},
    "gwm_model.postprocessing.upsampling": _moved(
        "gwm_model.released.wrappers", "at_image_size object_at_image_size"
    ),
    "gwm.cli.main": {"open_page": "import_command"},
    "gwm.extras.adapt.adapt": {
        **_moved(
            "gwm.extras.adapt.plan",
            "CLIP_FRAMES SECONDS_ON_CPU SECONDS_ON_GPU chosen_inputs check flow_estimator forecast "
            "objective_of",
        ),
        **_moved(
            "gwm.extras.adapt.motion",
            "FINE_TUNING SHORT_FRAMES SHORT_BATCH SHORT_SHARE CHECKPOINTS FRAMES_COMPARED Measured is_short "
            "in_small_steps with_fresh_head unexplained_flow",
        ),
        **_moved("gwm.released", "learn learn_from_videos"),
    },
    "gwm.commands.segment": _moved("gwm.released", "learned_model open_job stages_of write_lost_files"),
    "gwm.commands.train": {
        "open_job": "gwm.released:open_training_job",
        **_moved("gwm.released", "finished"),
    },
    "gwm.io.storage": {
        **_moved("gwm.io.config_paths", "PLACES absolute_weights with_absolute_paths"),
        **_moved("gwm.inputs.patterns", "glob_matcher"),
    },
    "gwm.common.local_ray": _moved("gwm.released", "can_start"),
    "gwm.formats.dataset": {
        "Dataset.description": "gwm.released:description",
        **_moved("gwm.formats.record", "MASK_METHOD IN_WORDS COUNTS_BY INPUTS MAX_DIFFERENCES"),
    },
    "gwm.formats.names": {
        "FILMS": "VIDEO_OUTPUTS",
        "film_url": "video_url",
        **_moved("gwm.media.pictures", "PNG_HEADER_BYTES"),
    },
    "gwm.tracking.mlflow_logger": {"Tracker": "MlflowLogger"},
    "gwm.extras.render.write_overlay": {"Film": "VideoRenderer", **_moved("gwm.released", "read_masks")},
    "gwm.formats.model": {
        "KNOWN": "CACHED_LOGITS",
        "read_known": "read_cached_logits",
        "write_known": "write_cached_logits",
    },
    "gwm.extras.serve.finder": {
        "with_guide": "gwm.released:with_downscaled",
        "UnreadableImageError": "BadImageError",
    },
    "gwm.media.images": {
        "encode_guide": "encode_downscaled",
        "decode_image_and_guide": "gwm.released:decode_image_and_downscaled",
        "read_guide": "read_downscaled",
        "read_guide_and_resized": "read_downscaled_and_resized",
        "read_image_and_guide": "gwm.released:read_image_and_downscaled",
        **_moved("gwm.inputs.files", "present"),
        **_moved("gwm.inputs.image_files", "are_unlike look_at_image"),
        **_moved("gwm.media.value_range", "used_values"),
        **_moved("gwm_model.image_io.decoding", "PNG_MARK HEIF_MARK LAST_BYTES MARKS AS_STORED"),
        **_moved("gwm_model.image_io.value_range", "ENDS FAR_BEYOND FULL_RANGE Values"),
        **_moved("gwm_model.image_io.originals", "TURNED"),
        **_moved("gwm.released", "decode_image_and_downscaled read_image_and_downscaled"),
    },
    "gwm.inputs.sources": {
        **_moved("gwm.inputs.files", "with_size READ_AT_ONCE READERS"),
        **_moved("gwm.inputs.search", "EVERYTHING FORMATS_NAMED FRAMES_READ MAX_FRAMES"),
        **_moved("gwm.inputs.frame_names", "FEWEST_FRAMES"),
        **_moved("gwm.inputs.tables", "LIST_SUFFIXES"),
        **_moved("gwm.media.value_range", "DEEP_SUFFIXES IMAGES_MEASURED value_range"),
        **_moved(
            "gwm.inputs.kinds",
            "A_SUFFIX CONTENTS FIRST_BYTES FRAME_SUFFIXES IMAGE_SUFFIXES KINDS Kind SIDE_FILES "
            "VIDEO_SUFFIXES",
        ),
    },
    "gwm.media.video": {
        "Times": "gwm.media.ffmpeg.streams:Listed",
        **_moved("gwm.media.ffmpeg.streams", "NO_OTHER_FILES"),
        **_moved(
            "gwm.media.ffmpeg.index", "EARLY_FRAME_S SLOWEST_BYTES_PER_S UNTIMED_CONTAINERS kept_frames"
        ),
        **_moved("gwm.media.ffmpeg.pixels", "EXACT FULL_CHROMA HD_LINES"),
        **_moved("gwm.released", "UNNAMED_COLOURS"),
    },
    "gwm.engine.executor": {
        "MOST_IN_VAIN": "MAX_ROUNDS_WITHOUT_PROGRESS",
        "UNITS_TO_BE_SURE": "FAILURES_OF_A_FAULTY_DEVICE",
        **_moved("gwm.released", "faulty_devices in_rounds is_little needs_no_ray run_stages"),
        **_moved("gwm.engine.workload", "FEW_PHOTOGRAPHS FEW_VIDEO_BYTES Workload"),
    },
    "gwm.engine.job_run": {
        "JobRun.tracker": "JobRun.logger",
        **_moved("gwm.released", "Run resolve with_value_range is_soon_done start_run"),
    },
    "gwm.flow.plan_clips": {
        "Run": "UnitGroup",
        **_moved("gwm.engine.planning", "STATUSES"),
        **_moved("gwm.released", "planned"),
    },
    "gwm.engine.failures": {
        "actor_words": "actor_options",
        "task_words": "task_options",
        **_moved("gwm.engine.device_faults", "is_fault_of_device"),
        **_moved("gwm.released", "in_rounds"),
    },
    "gwm.formats.manifest": {
        **_moved("gwm.released", "by_size read_parts"),
        **_moved("gwm.formats.input_index", "Held"),
        "Ledger": "gwm.formats.input_index:Manifest",
    },
    "gwm.resume.to_do": _moved("gwm.resume.lost_files", "LostFiles lost_files"),
    "gwm.engine.workers": {
        **_moved("gwm.engine.feed", "MAX_PAGE_INPUTS PAGE_BYTES SECONDS_BETWEEN_LOOKS"),
        **_moved("gwm.engine.pools", "SHARE_OF_OTHER_STAGES WORKER_BYTES"),
        **_moved("gwm.released", "actor_pool needs_no_ray"),
        "DeviceWorker.do": "gwm.released:do_unit",
        **_moved("gwm.engine.device_faults", "DEVICE_ERRORS DEVICE_WORDS OWN_SHARE is_too_large"),
    },
    "gwm.engine.ray_start": _moved("gwm.released", "patience_s"),
    "gwm.resume.units": {
        **_moved("gwm.released", "Chunk"),
        **_moved("gwm.masks.chunks", "LoadedImages Regions"),
    },
    "gwm.masks.chunks": {
        f"{name}.__getattr__": "gwm_model.released.chunks:former_field"
        for name in ("ImageChunk", "VideoChunk", "ChunkWithData")
    },
    "gwm.extras.evaluate.score_sequence": _moved(
        "gwm.extras.evaluate.score_model", "ScoreModel protocol_scores"
    ),
    "gwm.extras.adapt.see_photographs": {"SeenPhotograph.guesses": "SeenPhotograph.pseudo_labels"},
    "gwm.masks.segment_images": {
        **_moved("gwm.masks.inference", "OPACITIES object_masks"),
        **_moved("gwm.released", "chunk_masks images_of ImageObjects VideoObjects"),
        **_moved("gwm_model.inference.postprocess", "POSSIBLE SURE quality_of"),
        **_moved("gwm_model.released.wrappers", "decoded"),
    },
    "gwm.masks.load_chunk": {
        "ChunkLoader.load_parts": "gwm.released:load_parts",
        **_moved("gwm.released", "is_followed"),
    },
    "gwm.masks.write_mask_shard": _moved("gwm.released", "read_cutout"),
    "gwm.media.pictures": {
        **_moved("gwm.extras.export.folders", "encode_indexed_png"),
        **_moved("gwm.extras.render.cutouts", "encode_cutout put_before read_background"),
        **_moved("gwm.released", "around_object"),
    },
    "gwm.inputs.tables": _moved("gwm.released", "read_list"),
    "gwm.training.loop": {
        "Ranks.hear_first": "Ranks.broadcast",
        "SECONDS_BETWEEN_NEWS": "gwm.training.steps:SECONDS_BETWEEN_EVENTS",
        **_moved(
            "gwm.training.steps",
            "CHECKPOINTS LOOK_EVERY_STEPS mean_over_ranks set_up_training",
        ),
    },
    "gwm.training.on_ray": {"RayRanks.hear_first": "RayRanks.broadcast", "news": "poll_events"},
    "gwm.training.sample_cache": {"Sample": "CachedFrame"},
    "gwm.report.page": {"Failure": "FailedInput"},
    "gwm_model.networks.dinov2": {"Block": "TransformerBlock"},
    "gwm.training.log": _moved("gwm.training.on_ray", "ClusterMailbox"),
    "gwm.extras.adapt.photographs": {"Known": "CachedLogits"},
    "gwm_model.postprocessing.components": _moved(
        "gwm_model.released.labels",
        "COLOURS_PER_CHANNEL COLOUR_FLOOR COLOUR_WEIGHT Colours PRIOR_FLOOR WINDOW carry_labels "
        "colour_cells colour_histogram divide_component spread_labels",
    ),
    "gwm.formats.flow_reader": {"FlowDataset.steps_needed": "gwm.released:steps_needed"},
    "gwm.formats.masks": _moved("gwm.released", "MAX_INDEX indexed_objects"),
    "gwm.extras.demo.demo": {
        **_moved("gwm.extras.demo.networks", "is_cached"),
        **_moved("gwm.extras.demo.folder", "Summaries"),
        **_moved("gwm.extras.demo.report", "Below NUM_SAMPLES with_truth"),
    },
    "gwm.extras.export.shards": {
        "read_masks": "rows_to_export",
        **_moved("gwm.formats.objects", "OBJECT_COLUMNS"),
    },
    "gwm.extras.export.objects": _moved("gwm.released.exports", "FoundObject labelled_images objects_of"),
    "gwm_model.postprocessing.matting": _moved("gwm_model.extras.cutouts", "COLOUR_REACHES cut_out"),
    "gwm.extras.evaluate.predictions": _moved("gwm.labels.mask_files", "read_truth"),
}
"""Today's module -> former name -> today's name in it, or `module:name` in another."""

ARGUMENTS = {
    "gwm_model.inference.crop_refinement": {
        "averaged": {"found": "coarse"},
        "refine_by_crops": {"found": "coarse", "see": "predict"},
    },
    "gwm_model.inference.object_finder": {
        "ObjectFinder.__init__": {"known": "cached_logits"},
        "ObjectFinder.regions": {"alone": "still"},
        "drop_full_masks": {"found": "probability"},
    },
    "gwm_model.extras.adapt.still_image_probe": {
        "choose_map": {"guesses": "pseudo_labels"},
        "learn_linear_probe": {
            "guesses": "pseudo_labels",
            "alike": "similarity_features",
            "deepest": "similarity_features",
        },
        "object_logits": {"layer": "probe"},
        "object_maps": {"layer": "probe"},
        "without_halo": {"layer": "probe"},
    },
    "gwm_model.networks.segmenter": {
        "Segmenter.finds_objects": {"alone": "still"},
        "Segmenter.forward_scale": {"alone": "still"},
        "Segmenter.segment": {"alone": "still"},
    },
    "gwm_model.postprocessing.graph_cut": {
        "minimum_cut": {"gains": "unary", "links": "edges", "start": "initial"}
    },
    "gwm_model.inference.postprocess": {"quality_of": {"found": "probability"}},
    "gwm_model.released.wrappers": {"object_at_image_size": {"guides": "guide"}},
    "gwm.extras.render.video_writer": {"copy_sound": {"film": "path"}},
    "gwm.tracking.mlflow_logger": {"link_scored": {"tracker": "logger"}},
    "gwm.resume.to_do": {"JobInputs.to_do": {"ledger": "manifest"}},
    "gwm.training.log": {"TrainingLog.__init__": {"tracker": "logger"}},
    "gwm.formats.model": {"write_cached_logits": {"known": "logits"}},
    "gwm.extras.adapt.see_photographs": {"SeenPhotograph.__init__": {"guesses": "pseudo_labels"}},
    "gwm.masks.inference": {"object_masks": {"seen": "outputs", "guides": "images"}},
}
"""Today's module -> function or method -> former keyword -> today's."""
