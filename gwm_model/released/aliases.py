"""Every released name that has moved or changed, and its name today. gwm itself uses none of the former ones."""

MODULES = {
    "gwm_model.appearance": "gwm_model.networks.appearance",
    "gwm_model.backbone": "gwm_model.networks.backbone",
    "gwm_model.colour_cut": "gwm_model.postprocessing.colour_cut",
    "gwm_model.cut_out": "gwm_model.postprocessing.matting",
    "gwm_model.cuts": "gwm_model.flow.shots",
    "gwm_model.dinov2": "gwm_model.networks.dinov2",
    "gwm_model.export": "gwm_model.inference.export",
    "gwm_model.flow_refine": "gwm_model.inference.flow_refinement",
    "gwm_model.graph_cut": "gwm_model.postprocessing.graph_cut",
    "gwm_model.heads": "gwm_model.networks.heads",
    "gwm_model.labels": "gwm_model.postprocessing.components",
    "gwm_model.merge": "gwm_model.inference.merge",
    "gwm_model.motion": "gwm_model.flow.motion",
    "gwm_model.newer_flow": "gwm_model.flow.ptlflow_networks",
    "gwm_model.object_finder": "gwm_model.inference.object_finder",
    "gwm_model.objective": "gwm_model.learning.objective",
    "gwm_model.objects": "gwm_model.released.tracking",
    "gwm_model.optical_flow": "gwm_model.flow.estimator",
    "gwm_model.photographs": "gwm_model.learning.linear_probe",
    "gwm_model.precision": "gwm_model.networks.precision",
    "gwm_model.raft": "gwm_model.flow.raft",
    "gwm_model.raft_weights": "gwm_model.flow.raft_weights",
    "gwm_model.refine": "gwm_model.postprocessing.upsampling",
    "gwm_model.second_look": "gwm_model.inference.crop_refinement",
    "gwm_model.segmenter": "gwm_model.networks.segmenter",
    "gwm_model.stray_parts": "gwm_model.inference.stray_parts",
    "gwm_model.tensor_files": "gwm_model.networks.weights",
    "gwm_model.training": "gwm_model.learning.training",
    "gwm.common.missing_packages": "gwm.common.errors",
    "gwm.learning.flow": "gwm.flow.job",
    "gwm.stages.plan_clips": "gwm.flow.plan_clips",
    "gwm.stages.decode_clip": "gwm.flow.decode_clip",
    "gwm.stages.estimate_flow": "gwm.flow.estimate_flow",
    "gwm.stages.write_flow_shard": "gwm.flow.write_flow_shard",
    "gwm.stages.plan_chunks": "gwm.masks.plan_chunks",
    "gwm.stages.load_chunk": "gwm.masks.load_chunk",
    "gwm.stages.segment_images": "gwm.masks.segment_images",
    "gwm.stages.write_mask_shard": "gwm.masks.write_mask_shard",
    "gwm.stages.write_overlay": "gwm.masks.write_overlay",
    "gwm.report.overlays": "gwm.masks.overlays",
    "gwm.recordings.videos": "gwm.masks.videos",
    "gwm.recordings.mask_runs": "gwm.masks.mask_runs",
    "gwm.stages.score_model": "gwm.evaluation.score_model",
    "gwm.stages.score_sequence": "gwm.evaluation.score_sequence",
    "gwm.stages.see_photographs": "gwm.learning.see_photographs",
    "gwm.learning.check": "gwm.recordings.check",
    "gwm.recordings.cameras": "gwm.recordings.students.cameras",
    "gwm.learning.students": "gwm.recordings.students.job",
    "gwm.stages.distil": "gwm.recordings.students.model_teacher",
    "gwm.stages.teach_camera": "gwm.recordings.students.camera_teacher",
    "gwm.runtime.track_videos": "gwm.recordings.tracks.job",
    "gwm.stages.track_objects": "gwm.recordings.tracks.stages",
    "gwm.report.timeline": "gwm.recordings.report.timeline",
    "gwm.report.event_files": "gwm.recordings.report.event_files",
    "gwm.report.recordings": "gwm.recordings.report.pages",
    "gwm.training.checkpoints": "gwm.datasets.checkpoints",
    "gwm.runtime.engine": "gwm.runtime.executor",
    "gwm_model.postprocessing.tracking": "gwm_model.released.tracking",
    "gwm.media.mp4": "gwm.media.ffmpeg.mp4",
    "pipeline.adapt": "gwm.commands.adapt",
    "pipeline.demo": "gwm.commands.demo",
    "pipeline.evaluate": "gwm.commands.evaluate",
    "pipeline.prepare": "gwm.commands.prepare",
    "pipeline.segment": "gwm.commands.segment",
    "pipeline.train": "gwm.commands.train",
    "gwm.runtime.tracking": "gwm.runtime.mlflow_logger",
    "gwm.runtime.run": "gwm.runtime.job_run",
    "gwm.training.photographs": "gwm.learning.photographs",
    "pipeline.common.rows": "gwm.datasets.units",
    "pipeline.runtime.device": "gwm.runtime.resources",
    "pipeline.runtime.local_ray": "gwm.common.local_ray",
    "pipeline.stages.refine_masks": "gwm.masks.segment_images",
}
"""Former module -> today's. Any other `pipeline.x` is `gwm.x`."""

NAMES = {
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
    "gwm_model.inference.flow_refinement": {
        "self_training_loss": "gwm_model.learning.self_training:self_training_loss",
        "sharpened": "gwm_model.learning.self_training:sharpened",
    },
    "gwm_model.inference.object_finder": {
        "ObjectFinder.alike": "gwm_model.released.wrappers:alike",
        "ObjectFinder.see": "gwm_model.released.wrappers:see",
        "ObjectFinder.see_frames": "gwm_model.released.wrappers:see_frames",
        "ObjectFinder.known": "ObjectFinder.cached_logits",
        "Seen": "NetworkOutput",
        "WHOLE_PICTURE": "FULL_MASK",
        "objects_among": "drop_full_masks",
        "usual_batch_size": "default_batch_size",
    },
    "gwm_model.learning.linear_probe": {
        "FRINGE": "HALO",
        "fitted_layer": "fit_probe",
        "have_fringe": "have_halo",
        "learn_photo_layer": "learn_linear_probe",
        "own_objects": "initial_pseudo_labels",
        "without_fringe": "without_halo",
        "PhotoLayer": "LinearProbe",
    },
    "gwm_model.learning.objective": {"NOISE_PX": "gwm_model.flow.motion:NOISE_PX"},
    "gwm_model.networks.backbone": {
        "HUB_FILE": "gwm_model.networks.hub:HUB_FILE",
        "cached_dinov2": "gwm_model.networks.hub:cached_dinov2",
    },
    "gwm_model.networks.heads": {"PhotoLayer": "LinearProbe"},
    "gwm_model.networks.segmenter": {
        "Segmenter.see": "Segmenter.forward_scale",
        "Segmenter.with_photo_layer": "Segmenter.with_linear_probe",
    },
    "gwm_model.postprocessing.graph_cut": {"Links": "Edges"},
    "gwm_model.released.tracking": {"HEIR_SHARE": "SPLIT_SHARE"},
    "gwm_model.postprocessing.upsampling": {
        "at_image_size": "gwm_model.released.wrappers:at_image_size",
        "object_at_image_size": "gwm_model.released.wrappers:object_at_image_size",
    },
    "gwm.cli.main": {"open_page": "import_command"},
    "gwm.commands.adapt": {
        **{
            name: f"gwm.learning.{module}:{name}"
            for module, names in {
                "plan": "CLIP_FRAMES SECONDS_ON_CPU SECONDS_ON_GPU chosen_inputs check flow_estimator forecast "
                "objective_of",
                "motion": "FINE_TUNING SHORT_FRAMES SHORT_BATCH SHORT_SHARE CHECKPOINTS FRAMES_COMPARED Measured "
                "is_short in_small_steps with_fresh_head unexplained_flow",
            }.items()
            for name in names.split()
        },
        "learn": "gwm.released:learn",
        "learn_from_videos": "gwm.released:learn_from_videos",
    },
    "gwm.commands.segment": {
        "learned_model": "gwm.released:learned_model",
        "open_job": "gwm.released:open_job",
        "stages_of": "gwm.masks.job:stages_of",
        "write_lost_files": "gwm.masks.job:write_lost_files",
    },
    "gwm.commands.train": {"open_job": "gwm.training.job:open_job", "finished": "gwm.released:finished"},
    "gwm.common.storage": {
        "PLACES": "gwm.common.config_paths:PLACES",
        "absolute_weights": "gwm.common.config_paths:absolute_weights",
        "with_absolute_paths": "gwm.common.config_paths:with_absolute_paths",
    },
    "gwm.common.local_ray": {"can_start": "gwm.released:can_start"},
    "gwm.datasets.dataset": {
        name: f"gwm.datasets.record:{name}"
        for name in ("MASK_METHOD", "IN_WORDS", "COUNTS_BY", "INPUTS", "MAX_DIFFERENCES")
    }
    | {"Dataset.description": "gwm.released:description"},
    "gwm.datasets.names": {"FILMS": "VIDEO_OUTPUTS", "film_url": "video_url"},
    "gwm.runtime.mlflow_logger": {"Tracker": "MlflowLogger"},
    "gwm.masks.write_overlay": {"Film": "VideoRenderer"},
    "gwm.datasets.model": {
        "KNOWN": "CACHED_LOGITS",
        "read_known": "read_cached_logits",
        "write_known": "write_cached_logits",
    },
    "gwm.finder": {"with_guide": "with_downscaled"},
    "gwm.media.images": {
        "ENDS": "gwm_model.decoding:ENDS",
        "FAR_BEYOND": "gwm_model.decoding:FAR_BEYOND",
        "FULL_RANGE": "gwm_model.decoding:FULL_RANGE",
        "HEIF_MARK": "gwm_model.decoding:HEIF_MARK",
        "LAST_BYTES": "gwm_model.decoding:LAST_BYTES",
        "MARKS": "gwm_model.decoding:MARKS",
        "Values": "gwm_model.decoding:Values",
        "encode_guide": "encode_downscaled",
        "decode_image_and_guide": "decode_image_and_downscaled",
        "read_guide": "read_downscaled",
        "read_guide_and_resized": "read_downscaled_and_resized",
        "read_image_and_guide": "read_image_and_downscaled",
    },
    "gwm.media.sources": {
        "A_SUFFIX": "gwm.inputs.kinds:A_SUFFIX",
        "CONTENTS": "gwm.inputs.kinds:CONTENTS",
        "FIRST_BYTES": "gwm.inputs.kinds:FIRST_BYTES",
        **{
            name: f"gwm.inputs.kinds:{name}"
            for name in ("FRAME_SUFFIXES", "IMAGE_SUFFIXES", "KINDS", "Kind", "SIDE_FILES")
        },
        "READ_AT_ONCE": "gwm.inputs.files:READ_AT_ONCE",
        "READERS": "gwm.inputs.files:READERS",
        "VIDEO_SUFFIXES": "gwm.inputs.kinds:VIDEO_SUFFIXES",
    },
    "gwm.media.video": {
        "NO_OTHER_FILES": "gwm.media.ffmpeg.streams:NO_OTHER_FILES",
        "Times": "gwm.media.ffmpeg.streams:Listed",
        **{
            name: f"gwm.media.ffmpeg.index:{name}"
            for name in ("EARLY_FRAME_S", "UNTIMED_CONTAINERS", "kept_frames")
        },
        **{
            name: f"gwm.media.ffmpeg.pixels:{name}"
            for name in ("EXACT", "FULL_CHROMA", "HD_LINES", "UNNAMED_COLOURS")
        },
    },
    "gwm.runtime.executor": {
        **{
            name: f"gwm.released:{name}"
            for name in ("faulty_devices", "in_rounds", "is_little", "needs_no_ray", "run_stages")
        },
        **{
            name: f"gwm.runtime.workload:{name}"
            for name in ("FEW_PHOTOGRAPHS", "FEW_VIDEO_BYTES", "Workload")
        },
        "MOST_IN_VAIN": "MAX_ROUNDS_WITHOUT_PROGRESS",
        "UNITS_TO_BE_SURE": "FAILURES_OF_A_FAULTY_DEVICE",
    },
    "gwm.runtime.job_run": {
        "Run": "gwm.released:Run",
        "JobRun.tracker": "JobRun.logger",
        "is_soon_done": "gwm.released:is_soon_done",
        "start_run": "gwm.released:start_run",
    },
    "gwm.flow.plan_clips": {
        "Run": "UnitGroup",
        "STATUSES": "gwm.planning:STATUSES",
        "planned": "gwm.released:planned",
    },
    "gwm.runtime.failures": {
        "actor_words": "actor_options",
        "task_words": "task_options",
        "is_fault_of_device": "gwm.runtime.device_faults:is_fault_of_device",
        "in_rounds": "gwm.released:in_rounds",
    },
    "gwm.datasets.ledger": {name: f"gwm.datasets.input_index:{name}" for name in ("Held", "Ledger")},
    "gwm.datasets.to_do": {name: f"gwm.datasets.lost_files:{name}" for name in ("LostFiles", "lost_files")},
    "gwm.runtime.workers": {
        **{
            name: f"gwm.runtime.feed:{name}"
            for name in ("MAX_PAGE_INPUTS", "PAGE_BYTES", "SECONDS_BETWEEN_LOOKS")
        },
        "needs_no_ray": "gwm.released:needs_no_ray",
        **{
            name: f"gwm.runtime.device_faults:{name}"
            for name in ("DEVICE_ERRORS", "DEVICE_WORDS", "OWN_SHARE", "is_too_large")
        },
    },
    "gwm.runtime.ray_start": {"patience_s": "gwm.released:patience_s"},
    "gwm.datasets.units": {
        "Chunk": "gwm.released:Chunk",
        "LoadedImages": "gwm.masks.chunks:LoadedImages",
        "Regions": "gwm.masks.chunks:Regions",
    },
    "gwm.masks.chunks": {
        f"{name}.__getattr__": "gwm_model.released.chunks:former_field"
        for name in ("ImageChunk", "VideoChunk", "ChunkWithData")
    },
    "gwm.evaluation.score_sequence": {
        "ScoreModel": "gwm.evaluation.score_model:ScoreModel",
        "protocol_scores": "gwm.evaluation.score_model:protocol_scores",
    },
    "gwm.learning.see_photographs": {"SeenPhotograph.guesses": "SeenPhotograph.pseudo_labels"},
    "gwm.masks.segment_images": {
        "OPACITIES": "gwm.masks.inference:OPACITIES",
        "object_masks": "gwm.masks.inference:object_masks",
        "chunk_masks": "gwm.released:chunk_masks",
        "images_of": "gwm.released:images_of",
        "ImageObjects": "gwm.released:ImageObjects",
        "VideoObjects": "gwm.released:VideoObjects",
        "POSSIBLE": "gwm_model.postprocessing.postprocess:POSSIBLE",
        "SURE": "gwm_model.postprocessing.postprocess:SURE",
        "quality_of": "gwm_model.postprocessing.postprocess:quality_of",
        "decoded": "gwm_model.released.wrappers:decoded",
    },
    "gwm.masks.load_chunk": {
        "is_followed": "gwm.released:is_followed",
        "ChunkLoader.load_parts": "gwm.released:load_parts",
    },
    "gwm.masks.write_mask_shard": {"read_cutout": "gwm.released:read_cutout"},
    "gwm.media.pictures": {"around_object": "gwm.released:around_object"},
    "gwm.media.tables": {"read_list": "gwm.released:read_list"},
    "gwm.training.loop": {"Ranks.hear_first": "Ranks.broadcast"},
    "gwm.training.on_ray": {"RayRanks.hear_first": "RayRanks.broadcast"},
    "gwm.training.log": {"ClusterMailbox": "gwm.training.on_ray:ClusterMailbox"},
    "gwm.learning.photographs": {"Known": "CachedLogits"},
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
    "gwm_model.learning.linear_probe": {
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
    "gwm_model.postprocessing.postprocess": {"quality_of": {"found": "probability"}},
    "gwm_model.released.wrappers": {"object_at_image_size": {"guides": "guide"}},
    "gwm.media.video_writer": {"copy_sound": {"film": "path"}},
    "gwm.runtime.mlflow_logger": {"link_scored": {"tracker": "logger"}},
    "gwm.training.log": {"TrainingLog.__init__": {"tracker": "logger"}},
    "gwm.datasets.model": {"write_cached_logits": {"known": "logits"}},
    "gwm.learning.see_photographs": {"SeenPhotograph.__init__": {"guesses": "pseudo_labels"}},
    "gwm.masks.inference": {"object_masks": {"seen": "outputs", "guides": "images"}},
}
"""Today's module -> function or method -> former keyword -> today's."""
