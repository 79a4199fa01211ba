"""The groups of the slow tier, and the files that begin first. Paths are relative to tests/."""

SLOW_GROUPS = {
    "kills": (
        "pipeline/test_kills.py",
        "pipeline/test_ownership.py",
        "pipeline/test_users_files.py",
        "pipeline/training/test_interruptions.py",
        "pipeline/training/test_ranks.py",
    ),
    "faults": (
        *("pipeline/engine/", "pipeline/io/", "pipeline/test_advice.py", "pipeline/test_bad_storage.py"),
        *("pipeline/test_hostile", "pipeline/test_surroundings.py"),
    ),
    "cluster": (
        "infra/test_examples.py",
        "pipeline/cli/",
        "pipeline/engine/test_growing_cluster.py",
        "pipeline/engine/test_shared_cluster.py",
        "pipeline/flow/test_own_network.py",
        "pipeline/test_growing_bucket.py",
    ),
    "formats": (
        *("pipeline/flow/", "pipeline/formats/", "pipeline/inputs/", "pipeline/labels/"),
        *("pipeline/library/", "pipeline/masks/", "pipeline/media/"),
        *("pipeline/report/", "pipeline/resume/", "pipeline/roi/", "pipeline/commands/test_segment.py"),
        *("pipeline/test_released", "pipeline/test_sequences.py", "gwm_model/released/"),
    ),
    "training": (
        *("pipeline/training/", "pipeline/commands/test_train.py", "pipeline/common/"),
        "pipeline/test_object_chain.py",
        "pipeline/test_paper_on_cpu.py",
    ),
    "quality": ("gwm_model/", "pipeline/extras/evaluate/", "pipeline/test_one_inference_path.py"),
    "recordings": ("pipeline/extras/recordings/", "gwm_model/extras/cameras/", "gwm_model/extras/tracks/"),
    "adapt": (
        *("pipeline/extras/adapt/", "pipeline/extras/demo/", "pipeline/extras/review/"),
        *("gwm_model/extras/adapt/", "pipeline/extras/distill/"),
    ),
    "export": (
        *("pipeline/extras/export/", "pipeline/extras/render/", "pipeline/test_builtin.py"),
        *("gwm_model/extras/test_export.py", "pipeline/test_learned_objects.py"),
    ),
    "deploy": (
        *("infra/", "pipeline/extras/serve/", "pipeline/tracking/", "pipeline/test_guides.py"),
        "pipeline/test_light.py",
    ),
}
"""How the paths of each group's files begin; the longest match counts."""

FIRST = ("pipeline/extras/recordings/", "pipeline/training/", "pipeline/test_", "test_architecture.py")
"""How the paths of the files that take longest begin."""


def slow_groups_of(file: str) -> list[str]:
    """The groups with the longest match for a file. Its slow tests need exactly one."""
    matches = [
        (len(path), group) for group, paths in SLOW_GROUPS.items() for path in paths if file.startswith(path)
    ]
    return [group for length, group in matches if length == max(matches)[0]]
