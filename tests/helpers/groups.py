"""The groups of the slow tier, the variants, and the files that begin first. Paths are relative to tests/."""

SLOW_GROUPS = {
    "kills": (
        "pipeline/end_to_end/test_kills.py",
        "pipeline/formats/test_ownership.py",
        "pipeline/formats/test_users_files.py",
        "pipeline/training/test_interruptions.py",
        "pipeline/training/test_ranks.py",
    ),
    "faults": (
        "pipeline/cli/test_advice.py",
        "pipeline/end_to_end/test_surroundings.py",
        "pipeline/engine/",
        "pipeline/inputs/test_hostile",
        "pipeline/io/",
    ),
    "cluster": (
        "infra/test_examples.py",
        "pipeline/cli/",
        "pipeline/end_to_end/test_first_use.py",
        "pipeline/end_to_end/test_growing_bucket.py",
        "pipeline/engine/test_growing_cluster.py",
        "pipeline/engine/test_shared_cluster.py",
        "pipeline/flow/test_own_network.py",
    ),
    "formats": (
        "pipeline/commands/test_segment.py",
        "pipeline/flow/",
        "pipeline/formats/",
        "pipeline/inputs/",
        "pipeline/labels/",
        "pipeline/library/",
        "pipeline/masks/",
        "pipeline/media/",
        "pipeline/report/",
        "pipeline/resume/",
        "pipeline/roi/",
        "released/",
    ),
    "training": (
        "pipeline/commands/test_train.py",
        "pipeline/common/",
        "pipeline/end_to_end/test_next_model.py",
        "pipeline/end_to_end/test_object_chain.py",
        "pipeline/end_to_end/test_paper_on_cpu.py",
        "pipeline/end_to_end/test_provenance.py",
        "pipeline/training/",
    ),
    "quality": ("gwm_model/", "pipeline/end_to_end/test_one_inference_path.py", "pipeline/extras/evaluate/"),
    "recordings": ("pipeline/extras/recordings/",),
    "adapt": (
        "pipeline/adaptation/",
        "pipeline/end_to_end/test_classes.py",
        "pipeline/extras/demo/",
        "pipeline/extras/distill/",
        "pipeline/extras/review/",
    ),
    "export": (
        "gwm_model/test_export.py",
        "pipeline/end_to_end/test_builtin.py",
        "pipeline/end_to_end/test_learned_objects.py",
        "pipeline/extras/export/",
        "pipeline/extras/render/",
    ),
    "deploy": (
        "infra/",
        "pipeline/end_to_end/test_guides.py",
        "pipeline/end_to_end/test_light.py",
        "pipeline/extras/serve/",
        "pipeline/tracking/",
    ),
}
"""How the paths of each group's files begin; the longest match counts."""

VARIANTS = (
    "gwm_model/test_export.py",
    "pipeline/adaptation/",
    "pipeline/end_to_end/test_classes.py",
    "pipeline/end_to_end/test_learned_objects.py",
    "pipeline/end_to_end/test_one_inference_path.py",
    "pipeline/extras/",
)
"""How the paths of the applications' files begin. `holds_variants` has the exceptions."""

REPETITIONS = (
    "pipeline/cli/test_completion.py",
    "pipeline/cli/test_shared_outputs.py",
    "pipeline/end_to_end/test_paper_on_cpu.py",
    "pipeline/end_to_end/test_provenance.py",
    "pipeline/engine/test_histories.py",
    "pipeline/engine/test_watch.py",
    "pipeline/flow/test_flow_files.py",
    "pipeline/formats/test_ownership.py",
    "pipeline/formats/test_plain_names.py",
    "pipeline/formats/test_repeats.py",
    "pipeline/formats/test_users_files.py",
    "pipeline/inputs/test_animations.py",
    "pipeline/inputs/test_hostile_documents.py",
    "pipeline/inputs/test_listed_members.py",
    "pipeline/inputs/test_published.py",
    "pipeline/inputs/test_sandbox.py",
    "pipeline/inputs/test_web.py",
    "pipeline/io/test_bad_storage.py",
    "pipeline/io/test_retries.py",
    "pipeline/masks/test_head_on_frames.py",
    "pipeline/masks/test_without_anchors.py",
    "pipeline/media/test_stacks.py",
    "pipeline/resume/test_moves.py",
    "pipeline/resume/test_other_weights.py",
    "pipeline/resume/test_sequences.py",
    "pipeline/training/test_interruptions.py",
    "pipeline/training/test_new_scenes.py",
    "pipeline/training/test_right_object.py",
    "pipeline/training/test_shapes.py",
)
"""The files that run a job again and again: with other inputs or models, under faults, or after random histories."""

PROVE_SHARED_CODE = (
    "pipeline/adaptation/test_examples.py",
    "pipeline/extras/distill/detector/test_compact_parts.py",
    "pipeline/extras/distill/detector/test_light_network.py",
    "pipeline/extras/distill/detector/test_scaling.py",
    "pipeline/extras/distill/test_familiarity.py",
    "pipeline/extras/evaluate/test_class_scores.py",
    "pipeline/extras/evaluate/test_datasets.py",
    "pipeline/extras/recordings/algorithms/cameras/test_views.py",
    "pipeline/extras/recordings/test_time_of_day.py",
)
"""The applications' files that hold no variants: they are quick, and alone reach some code outside extras/."""

FIRST = (
    "infra/test_architecture.py",
    "pipeline/end_to_end/",
    "pipeline/extras/recordings/",
    "pipeline/training/",
    "released/",
)
"""How the paths of the files that take longest begin."""


def holds_variants(file: str) -> bool:
    """Whether a file's tests are variants unless they are marked `smoke`."""
    return file.startswith(VARIANTS + REPETITIONS) and file not in PROVE_SHARED_CODE


def slow_groups_of(file: str) -> list[str]:
    """The groups with the longest match for a file. Its slow tests need exactly one."""
    matches = [
        (len(path), group) for group, paths in SLOW_GROUPS.items() for path in paths if file.startswith(path)
    ]
    return [group for length, group in matches if length == max(matches)[0]]
