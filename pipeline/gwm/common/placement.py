"""Where a command's stages run, and what each worker gets: the section `placement` of every configuration.

Each stage declares its own `resources`. It needs an entry here only if users are to override them.
"""

from dataclasses import dataclass

from gwm_model.config import at_least, require


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskPlacement:
    """Where a stage without a network runs."""

    num_cpus: float = 1.0
    """CPUs reserved for each worker."""

    def __post_init__(self) -> None:
        at_least(0, num_cpus=self.num_cpus)


WAITS_FOR_STORAGE = TaskPlacement(num_cpus=0.25)
"""The resources of a stage that mostly reads or writes."""
SHARES_A_CPU = TaskPlacement(num_cpus=0.5)
"""The resources of a stage that computes for a part of its time, as between reading and decoding."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerPlacement:
    """Resources of each worker with a network; those not given are chosen to suit the machines."""

    num_cpus: float | None = None
    """CPUs reserved for each worker, and its threads; by default, as many as suit the machines."""
    num_gpus: float | None = None
    """GPUs reserved for each worker; by default 0 on CPUs and 1 on GPUs (see `device`). Except in training, several
    workers share a GPU if its machine has enough CPUs for them."""

    def __post_init__(self) -> None:
        at_least(0, num_cpus=self.num_cpus, num_gpus=self.num_gpus)


@dataclass(frozen=True, slots=True, kw_only=True)
class StagePlacement(WorkerPlacement):
    """Where a stage with a network runs: on a pool of workers that keep it in memory."""

    num_actors: int | None = None
    """The number of workers, as far as the job's share of a cluster has room. By default, they fill that share."""

    def __post_init__(self) -> None:
        WorkerPlacement.__post_init__(self)
        at_least(1, num_actors=self.num_actors)


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterPlacement:
    """Which Ray runs a command's stages."""

    address: str | None = None
    """The Ray cluster's address. By default, gwm joins the cluster of RAY_ADDRESS, or starts a local Ray."""
    no_progress_timeout_s: float = 3600.0
    """On Ray, the job fails if no stage finishes a unit for this long; -1 waits for ever. Allow for autoscaling.
    The time in which other jobs hold the cluster does not count."""
    watched_units: int = 100
    """The job stops if most of this many latest units failed, which suggests a systematic cause; 0 never stops."""

    def __post_init__(self) -> None:
        valid = self.no_progress_timeout_s > 0 or self.no_progress_timeout_s == -1
        require(valid, f"no_progress_timeout_s must be positive, or -1, not {self.no_progress_timeout_s}")
        at_least(0, watched_units=self.watched_units)


@dataclass(frozen=True, slots=True, kw_only=True)
class PreparePlacement(ClusterPlacement):
    """Resources of the prepare stages."""

    plan_clips: TaskPlacement = WAITS_FOR_STORAGE
    decode_clip: TaskPlacement = SHARES_A_CPU
    estimate_flow: StagePlacement = StagePlacement()
    write_flow_shard: TaskPlacement = WAITS_FOR_STORAGE


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainPlacement:
    """Resources of the training workers."""

    address: str | None = None
    train_worker: WorkerPlacement = WorkerPlacement()


@dataclass(frozen=True, slots=True, kw_only=True)
class AdaptPlacement(ClusterPlacement):
    """Resources of gwm adapt; flow is estimated by workers like those of see_photographs."""

    see_photographs: StagePlacement = StagePlacement()


@dataclass(frozen=True, slots=True, kw_only=True)
class DistillPlacement(ClusterPlacement):
    """Resources of gwm distill. The teacher runs on these workers, and training uses GPUs if they do."""

    segment_images: StagePlacement = StagePlacement()


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmentPlacement(ClusterPlacement):
    """Resources of the segment stages."""

    plan_chunks: TaskPlacement = WAITS_FOR_STORAGE
    load_chunk: TaskPlacement = SHARES_A_CPU
    segment_images: StagePlacement = StagePlacement()
    refine_masks: TaskPlacement = SHARES_A_CPU
    """Beside GPUs, and with refine.method=crf: enlarges and encodes masks, and postprocesses unless the decoder has."""
    write_mask_shard: TaskPlacement = WAITS_FOR_STORAGE
    """It shares its task with `refine_masks`, if that runs, and the task reserves the larger number of CPUs."""
    track_objects: TaskPlacement = TaskPlacement()
    write_overlay: TaskPlacement = TaskPlacement()


@dataclass(frozen=True, slots=True, kw_only=True)
class EvaluatePlacement(ClusterPlacement):
    """Resources of the evaluate stages."""

    score_sequence: StagePlacement = StagePlacement()
