"""One job of a command: how it is resolved, and how its units are run, counted and summed up."""

import math
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any, TypeVar

import pyarrow as pa

from gwm.common import config_paths, storage
from gwm.common.console import say, say_once
from gwm.common.fingerprint import WORK_SIZES, Scalar, result_values
from gwm.common.local_ray import is_one_machine
from gwm.config import AdaptConfig, EvaluateConfig, PrepareConfig, SegmentConfig, TrainConfig
from gwm.datasets.dataset import Dataset
from gwm.datasets.ledger import PartWriter, ShardEntry
from gwm.datasets.ledger import totals as sums_of
from gwm.datasets.model import Model, check_precision, with_shared_weights
from gwm.datasets.moves import with_moved_files
from gwm.datasets.record import DatasetRecord, read_record
from gwm.datasets.to_do import JobInputs
from gwm.datasets.units import WAITING, Outcome
from gwm.inputs.archives import ALL_FIELDS
from gwm.job import Job
from gwm.media.sources import Source, value_range
from gwm.runtime.bottleneck import Clocks, of_stages
from gwm.runtime.executor import Executor, Stages
from gwm.runtime.mlflow_logger import MlflowLogger
from gwm.runtime.progress import JobProgress, UnitTotals, write_summary
from gwm.runtime.resources import network_stage, torch_device, with_devices
from gwm_model.config import RefineConfig

T = TypeVar("T")
Config = TypeVar("Config", PrepareConfig, TrainConfig, AdaptConfig, SegmentConfig, EvaluateConfig)
Inference = TypeVar("Inference", SegmentConfig, EvaluateConfig)

SECONDS_BETWEEN_SUMS = 5.0
"""MLflow takes no value for each of a million units."""


def resolve(
    command: str,
    config: Config,
    contents: Mapping[str, Scalar] | None = None,
    *,
    has_network: bool = True,
    model: Model | None = None,
    sources: Iterable[Source] = (),
) -> Job[Config]:
    """A command's configuration with all that can be found out before it begins; nothing is written.

    `contents` are digests of what the configuration names by its path, and decides the result too. GwmError where the
    devices that a stage with a network asks for are not there.
    """
    begun = read_record(config.output)
    config = with_architecture(read_as_begun(config, sources, begun), begun)
    values = {**result_values(config), **(contents or {})}
    if values.get("decode.tar_field") == ALL_FIELDS and begun and not begun.has_samples:
        del values["decode.tar_field"]
    if isinstance(config, AdaptConfig):
        # Photographs are learned in one piece, so no model mixes two precisions.
        del values["precision"]
    if isinstance(config, PrepareConfig):
        values.pop("max_frames", None)  # a larger one adds to the same output
    if begun is not None:
        values = with_moved_files(values, begun)
    if isinstance(config, SegmentConfig):
        config, values = with_values_as_begun(config, values, begun)
    placed = with_devices(config) if has_network else config
    if model is not None and isinstance(placed, AdaptConfig | SegmentConfig | EvaluateConfig):
        check_precision(placed.precision, model, torch_device(network_stage(placed)[1]))
    output = Dataset(url=storage.absolute(config.output))
    return Job(
        command=command,
        config=config_paths.with_absolute_paths(placed),
        output=output,
        values=values,
        model=model,
    )


def with_values_as_begun(
    config: SegmentConfig, values: dict[str, Scalar], begun: DatasetRecord | None
) -> tuple[SegmentConfig, dict[str, Scalar]]:
    """The config with `fast_path` decided, and its values with the sizes of work that its output was begun with.

    A rerun may change these sizes, but the first ones stay, as the names of units rest on them.
    """
    is_fast = config.fast_path
    if is_fast is None:
        is_fast = (
            bool(begun.number("fast_path") if begun else not config.cutouts) and not config.needs_full_model
        )
    values = {key: value for key, value in values.items() if key != "fast_path"}
    values |= {key: value for key, value in begun.values.items() if key in WORK_SIZES} if begun else {}
    return replace(config, fast_path=is_fast), values | ({"fast_path": True} if is_fast else {})


def refinement_as_begun(config: SegmentConfig) -> RefineConfig:
    """The postprocessing; in a begun output, refine.method=auto is the one of its two meanings that this has."""
    begun = Dataset.found(config.output) if config.refine.method == "auto" else None
    method: Any = begun and begun.record.text("refine.method")
    return (
        replace(config.refine, method=method)
        if method in ("photo_decoder", "guided_filter")
        else config.refine
    )


def for_workers(job: Job[Inference]) -> Job[Inference]:
    """The job as workers get it: on a cluster, with the driver's copy of weights that the model does not contain."""
    if is_one_machine(job.config.placement) or (job.model is not None and not job.model.needs_anchors):
        return job
    return replace(
        job, config=replace(job.config, merge=with_shared_weights(job.config.merge, job.output.url))
    )


def with_architecture(config: Config, begun: DatasetRecord | None) -> Config:
    """Resolves architecture=auto to MaskFormer if the output was begun with it, or if the objective asks for it."""
    if not isinstance(config, TrainConfig | AdaptConfig) or config.segmenter.architecture != "auto":
        return config
    was_begun = begun is not None and begun.text("segmenter.architecture") == "maskformer"
    if was_begun or (isinstance(config, TrainConfig) and not config.objective.suits_residual_head):
        return replace(config, segmenter=replace(config.segmenter, architecture="maskformer"))
    return config


def read_as_begun(config: Config, sources: Iterable[Source], begun: DatasetRecord | None) -> Config:
    """The configuration with the options of `decode` that its output was begun with, where it states none."""
    if begun and not isinstance(config, TrainConfig):
        tar_field, skip_noai = begun.text("decode.tar_field"), config.decode.skip_noai
        if not begun.has_samples:
            tar_field, skip_noai = ALL_FIELDS, bool(skip_noai)
        decode = replace(config.decode, tar_field=config.decode.tar_field or tar_field, skip_noai=skip_noai)
        config = replace(config, decode=begun.list_options(decode) if begun.knows_layouts else decode)
    return with_value_range(config, sources, begun)


def with_value_range(config: Config, sources: Iterable[Source], begun: DatasetRecord | None = None) -> Config:
    """The configuration with what is black and white in images with more than 8 bits: as in the output's first run."""
    if isinstance(config, TrainConfig) or config.decode.value_range:
        return config
    begun = begun or read_record(config.output)
    found = begun.value_range if begun else value_range(sources, config.decode)
    if not found:
        return config
    black, white = found
    say_once(
        f"gwm: in images with more than 8 bits, {black:g} is black and {white:g} is white (decode.value_range)."
    )
    return replace(config, decode=replace(config.decode, value_range=(black, white)))


@dataclass(slots=True, kw_only=True)
class JobRun:
    """A job at work, as `gwm.run.Run.start` gives it."""

    job: Job[Any]
    logger: MlflowLogger
    progress: JobProgress
    executor: Executor
    totals: UnitTotals = field(default_factory=UnitTotals)
    entries: Sequence[ShardEntry] = ()
    """The output's shards, once `sum_up` has listed them."""
    began: float = field(default_factory=time.monotonic)
    clocks: Clocks = field(default_factory=Clocks)
    has_planned: bool = False
    is_main: bool = True
    """Whether it makes the command's output. MLflow gets the sums and datasets of no other job."""
    _stage_seconds: Counter[str] = field(default_factory=Counter)
    """Those of `units` alone: later steps add theirs to the totals."""

    def units(self, stages: Stages, inputs: JobInputs) -> Iterator[Outcome]:
        """Runs the stages on the inputs that are still to do, and records each outcome in the ledger and the totals."""
        config: PrepareConfig | SegmentConfig = self.job.config
        ledger, sent_s, reached = PartWriter(self.job.output.url), -math.inf, 0

        def pending() -> Iterable[Any]:
            """Lists the inputs that are missing now. What has failed in this run is not tried again."""
            ledger.write()
            retry, self.has_planned = config.retry_quarantined and not self.has_planned, True
            known = inputs.take_up(self.job.output, retry=retry)
            self.totals.plan_anew()
            left = inputs.to_do(self.job.output, known, retry=retry, tidy=True)
            return self.progress.counted(self.totals, self._timed(left))

        began_s, cpu_s = time.monotonic(), time.process_time()
        try:
            for outcome in self.executor.run(stages, pending):
                if outcome.entry is not None:
                    ledger.add(outcome.entry)
                    self.progress.forget(outcome.entry.unit)
                elif outcome.reason:
                    say(
                        f"gwm: {outcome.source} is skipped, and the next run tries it again: {outcome.reason}."
                    )
                for note in outcome.notes:
                    say_once(note)
                self.totals.add(outcome)
                self._stage_seconds.update(outcome.seconds)
                reached = max(reached, self.totals.units.total())  # a retry begins to count anew
                self.progress.reach(reached, **self.totals.metrics())
                if time.monotonic() - sent_s >= SECONDS_BETWEEN_SUMS:
                    self._send_sums()
                    if self.executor.on_ray:  # glibc keeps what each of the driver's many threads has freed
                        pa.system_memory_pool().release_unused()
                    sent_s = time.monotonic()
                yield outcome
        finally:
            ledger.write()
            inputs.forget_ledger(self.job.output)
            self._send_sums()
            self.clocks.wall_s += time.monotonic() - began_s
            self.clocks.cpu_s += time.process_time() - cpu_s

    def _timed(self, listed: Iterable[T]) -> Iterator[T]:
        began_s = time.monotonic()
        for each in listed:
            self.clocks.listing_s += time.monotonic() - began_s
            yield each
            began_s = time.monotonic()

    def _send_sums(self) -> None:
        if self.is_main:
            self.logger.log_metrics(self.totals.metrics(), step=self.totals.units.total())

    def sum_up(self) -> dict[str, Any]:
        """What the summary says of the output, with what this run and others have added."""
        self.entries = entries = self.job.output.table()
        if self.is_main:
            self.logger.log_dataset(self.job.output.url, entries, context="output")
        counts = {"gone": self.totals.num_gone, "noai": self.totals.num_noai}
        counts = {name: count for name, count in counts.items() if count}
        return {"bytes": self.totals.num_bytes, **counts, "dataset": asdict(sums_of(entries))}

    def write_summary(self, counts: Mapping[str, int] | None = None, **values: Any) -> dict[str, Any]:
        """Writes and returns summary.json: units by outcome, seconds in all and by stage, and the values."""
        seconds = {**self.totals.seconds, "total": time.monotonic() - self.began}
        seconds.pop(WAITING, None)
        busy = self._bottleneck()
        if self.is_main:
            self.logger.log_bottleneck(busy)
        return write_summary(self.job, counts=counts or self.totals.units, seconds=seconds, **values, **busy)

    def _bottleneck(self) -> dict[str, Any]:
        network, place = network_stage(self.job.config)
        return of_stages(self._stage_seconds, network, self.clocks, on_gpu=bool(place.num_gpus))
