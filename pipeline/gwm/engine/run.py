"""Manages what all jobs of one command share: the options, the MLflow run and the connection to Ray.

with open_run(job, options, workload) as run:        after everything has been checked
    with run.start(job, workload, unit="clips"):     once for each job: flow, training, images, masks
        ...
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, fields, replace
from importlib.util import find_spec
from typing import Any

from gwm.common.console import Progress
from gwm.common.local_ray import is_one_machine, is_running, reserved
from gwm.common.placement import ClusterPlacement, StagePlacement, WorkerPlacement
from gwm.config import AdaptConfig, DecodeLimits, Device, FrameSelection, TrainTrackingConfig
from gwm.engine.executor import Executor
from gwm.engine.failures import unwrap
from gwm.engine.gpu_use import GPU_USE
from gwm.engine.job import OUTPUTS, Job
from gwm.engine.job_run import JobRun
from gwm.engine.marking import INPUTS, mark_of, unfinished_inputs
from gwm.engine.progress import JobProgress
from gwm.engine.resolve import Config
from gwm.engine.resources import network_stage, say_device
from gwm.engine.workload import Workload
from gwm.formats.model import Model
from gwm.tracking.mlflow_logger import MlflowLogger, Status, store_model
from gwm.tracking.origin import ray_job
from gwm.tracking.registered_model import tracking_uri

ALWAYS_TRACKED = ("prepare", "train", "distill")
"""Commands that always get an MLflow run. Others may finish in less than the seconds that a new store takes."""


def uses_ray(workload: Workload, cluster: ClusterPlacement) -> bool:
    """Whether a job runs on Ray's workers, or else in the command's own process. Nothing else decides this."""
    if not is_one_machine(cluster):
        return True
    if reserved():
        return False
    if workload.training_workers:  # around a single one, Ray Train would start six processes, in 17 to 20 s
        return workload.training_workers > 1
    return is_running() or (find_spec("ray") is not None and not workload.suits_one_process())


@dataclass(frozen=True, slots=True, kw_only=True)
class SharedOptions:
    """The user's options that hold for every job of a command: device, decoding, cluster resources and MLflow."""

    device: Device
    decode: FrameSelection
    frames: bool | None
    cluster: ClusterPlacement
    workers: StagePlacement
    """Resources of the workers that have a network."""
    tracking: TrainTrackingConfig

    @staticmethod
    def of(config: Config, learning: Job[AdaptConfig] | None = None) -> "SharedOptions":
        """Extracts the options that all jobs share. `decode` comes from `learning`, the training job, if given."""
        decode = learning.config.decode if learning else getattr(config, "decode", DecodeLimits())
        return SharedOptions(
            device=config.device,
            decode=_overridden(FrameSelection(), decode),
            frames=getattr(config, "frames", None),
            cluster=_overridden(ClusterPlacement(), config.placement),
            workers=_overridden(StagePlacement(), network_stage(config)[1]),
            tracking=_overridden(TrainTrackingConfig(), config.tracking),
        )

    def applied_to(self, config: Config) -> Config:
        """Returns one job's config, with its device, decoding, resources and tracking set to these shared options."""
        stage, workers = network_stage(config)
        if isinstance(workers, StagePlacement):
            workers = self.workers
        elif self.workers.num_gpus is not None:
            # CPUs and shares of a GPU were meant for one worker of a pool.
            workers = WorkerPlacement(num_gpus=float(self.workers.num_gpus > 0))
        own: Any = config
        changed = {
            "device": self.device,
            "placement": replace(_overridden(own.placement, self.cluster), **{stage: workers}),
            "tracking": _overridden(own.tracking, self.tracking),
            **({"decode": _overridden(own.decode, self.decode)} if hasattr(own, "decode") else {}),
            **({"frames": self.frames} if hasattr(own, "frames") else {}),
        }
        result: Config = replace(own, **changed)
        return result


def _overridden(section: Any, by: Any) -> Any:
    """Returns the config section, with every field that `by` also has set to the value in `by`."""
    return replace(section, **{f.name: getattr(by, f.name) for f in fields(section) if hasattr(by, f.name)})


class Run:
    """A running command, with the Ray connection and the MLflow run that its jobs share. `job` is the main one."""

    def __init__(self, job: Job[Any], options: SharedOptions, workload: Workload) -> None:
        self.job, self.options, self._workload = job, options, workload
        self._logger: MlflowLogger | None = None
        self._ray: ExitStack | None = None

    @property
    def logger(self) -> MlflowLogger:
        """The command's MLflow logger, opened on first use. A small job on one machine is tracked only on request."""
        if self._logger is None:
            tracking, workload = self.options.tracking, self._workload
            is_tracked = (
                tracking_uri(tracking)
                or tracking.registered_model
                or self.job.command in ALWAYS_TRACKED
                or uses_ray(workload, self.options.cluster)
                or not workload.is_small()
            )
            self._logger = MlflowLogger.start(self.job) if is_tracked else MlflowLogger(None)
            if self.job.model is not None and OUTPUTS.get(self.job.command) == "model":
                self._logger.use_initial_model(self.job.model)
        return self._logger

    @contextmanager
    def start(
        self,
        job: Job[Any],
        workload: Workload,
        *,
        unit: str,
        total: int | None = None,
        is_last: bool = True,
        shown_in: str | None = None,
    ) -> Iterator[JobRun]:
        """Starts one job, on Ray if `uses_ray` says so. Its progress counts in `unit`, up to `total` if known.

        Unless `is_last`, more is written into its output afterwards, so the output is not yet marked as finished.
        The progress is written into the folder `shown_in`, by default the job's output.
        """
        executor, logger = self.executor(workload, job), self.logger
        progress = JobProgress(job.command, shown_in or job.output.url, unit=unit, total=total)
        progress.is_last, progress.frames_were_asked = is_last, self.options.frames is True
        is_main = job.command == self.job.command
        running = JobRun(job=job, logger=logger, progress=progress, executor=executor, is_main=is_main)
        if executor.on_ray:
            logger.set_tags({"gwm.ray_job": ray_job()})
        if is_main:
            logger.set_tags({"gwm.engine": running.engine})
            for name, urls in unfinished_inputs(job.output.url).items():
                logger.set_tags({f"gwm.{name}": ", ".join(urls)})
        has_gpus = bool(network_stage(job.config)[1].num_gpus)
        with (
            progress,
            running.watch.showing(progress, logger),
            GPU_USE.watching(logger.log_series, on_ray=executor.on_ray) if has_gpus else nullcontext(),
        ):
            yield running

    def executor(self, workload: Workload, job: Job[Any] | None = None) -> Executor:
        """Returns the executor for a job's workload, by default the main job's. Starts Ray if the work needs it."""
        cluster = self.options.cluster
        on_ray = uses_ray(workload, cluster)
        if on_ray and self._ray is None:
            progress = Progress("starting Ray", unit="steps", total=2)
            starts = is_one_machine(cluster) and not is_running()
            with progress if starts else nullcontext():
                from gwm.engine.ray_start import using_ray  # Ray takes seconds to import

                progress.advance()
                if starts:
                    progress.flush()  # stderr is kept back while Ray starts
                self._ray = ExitStack()
                self._ray.enter_context(
                    using_ray(cluster, f"gwm {self.job.command} into {self.job.output.url}")
                )
                progress.advance()
        return Executor((job or self.job).config.placement, on_ray)

    def continue_with(self, job: Job[Any]) -> None:
        """Replaces the main job once its model is trained, and retags the MLflow run so that a rerun finds it."""
        self.job = job
        if self._logger is not None:
            self._logger.set_tags({"gwm.fingerprint": job.fingerprint})

    def store_model(self, model: Model, step: int, *, is_new: bool = True, warning: str) -> dict[str, str]:
        """Logs a model with its warning. Returns the summary's `registration_error` if a requested one fails."""
        return store_model(self.logger, model, self.options.tracking, step, is_new=is_new, warning=warning)

    def close(self, error: BaseException | None = None) -> None:
        """Ends the MLflow run, and restores the process's own Ray settings."""
        if self._ray is not None:
            self._ray.close()
        if self._logger is not None:
            failed: Status = "FAILED" if isinstance(error, Exception) else "KILLED"
            self._logger.finish("FINISHED" if error is None else failed)


@contextmanager
def open_run(job: Job[Any], options: SharedOptions, workload: Workload) -> Iterator[Run]:
    """Logs a command's devices, yields its `Run` and always closes it. Re-raises Ray's wrapped errors as GwmError."""
    say_device(job.config)
    trains_model = job.command == "segment" and job.model is None
    if (mark := mark_of(job.output.url)) and (job.command not in INPUTS or trains_model):
        mark.begin()  # the others begin with `accept_inputs`
    run = Run(job, options, workload)
    try:
        yield run
    except BaseException as error:
        run.close(error)
        has_timeout_option = isinstance(job.config.placement, ClusterPlacement)
        if (known := unwrap(error, has_timeout_option=has_timeout_option)) is error:
            raise
        raise known from error
    run.close()
