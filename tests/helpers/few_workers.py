"""Few workers, for runs whose work is small: each run starts its own, and a start costs more than all their work."""

from gwm.common.fingerprint import flatten
from gwm.common.placement import (
    EvaluatePlacement,
    PreparePlacement,
    SegmentPlacement,
    StagePlacement,
    TaskPlacement,
)

ACTOR = StagePlacement(num_cpus=0, num_actors=1)
TASK = TaskPlacement(num_cpus=1)

PREPARE = PreparePlacement(plan_clips=TASK, decode_clip=TASK, estimate_flow=ACTOR, write_flow_shard=TASK)
SEGMENT = SegmentPlacement(
    plan_chunks=TASK, load_chunk=TASK, segment_images=ACTOR, refine_masks=TASK, write_mask_shard=TASK
)
EVALUATE = EvaluatePlacement(score_sequence=ACTOR)


STATE = ("given_defaults", "decode.spread_frames", "segmenter.photo_layer")
"""What gwm sets itself, and no command line takes."""


def words_of(config: object, prefix: str = "") -> list[str]:
    """A configuration as the words of a command line."""
    values = ((key, value) for key, value in flatten(config).items() if key not in STATE)
    return [f"{prefix}{key}={'null' if value is None else value}" for key, value in values]


WORDS = {
    "prepare": words_of(PREPARE, "placement."),
    "segment": words_of(SEGMENT, "placement."),
    "evaluate": words_of(EVALUATE, "placement."),
}
