"""Scales an earlier run into the same output, the rehearsal, to the work that is left: its bytes, hours and cores."""

import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from gwm.cli.census import Census
from gwm.common.errors import GwmError
from gwm.config import PrepareConfig, SegmentConfig
from gwm.engine.resources import network_stage
from gwm.extras.render.overlays import MAX_FRAMES
from gwm.formats.dataset import Dataset
from gwm.formats.flow_record import BACKGROUND
from gwm.formats.job_states import name_for_part, read_progress, read_states
from gwm.io import storage
from gwm_model.images import anchor_positions

WRITTEN_ONCE = re.compile(r"(model|models|report|mlflow_artifacts)/.*|mlflow\.db.*|[^/]*\.(json|html)")
"""The paths in an output that do not grow with its inputs."""
OVERLAY = re.compile(r"(?!cutouts/).*\.mp4")
OVERLAY_STAGES = ("plan_parts", "draw_parts", "write_overlay")
COSTS_OF_STAGES = {"plan_clips": "videos", "decode_clip": "decoded"}
"""The stages whose time follows a cost in the census of a frame budget, and not the frames that get flow."""
SHARDS_OPENED = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class Rehearsal:
    """The latest run that has written images or frames into an output."""

    progress: Mapping[str, Any]
    summary: Mapping[str, Any]
    """Empty if the run has not finished."""

    @staticmethod
    def latest(output: str) -> "Rehearsal | None":
        """Returns an output's rehearsal, if it has had one."""
        runs = [job for job in read_states(output) if job.progress.get("shown", {}).get("rows")]
        if not runs:
            return None
        job = max(runs, key=lambda each: each.progress.get("updated", 0))
        summary = read_progress(output, name_for_part("summary.json", job.part))
        is_its_own = (
            job.state == "finished"
            and summary.get("rows", summary.get("images")) == job.progress["shown"]["rows"]
        )
        return Rehearsal(progress=job.progress, summary=summary if is_its_own else {})

    @property
    def num_rows(self) -> int:
        """The images and frames that it has written."""
        return int(self.progress["shown"]["rows"])

    @property
    def described(self) -> dict[str, Any]:
        """Its time, and as far as known its engine and machines."""
        machines = self.summary.get("machines", {})
        return {
            "seconds": round(self.progress["seconds"]),
            **{name: self.summary[name] for name in ("engine",) if name in self.summary},
            **{name: machines[name] for name in ("cpus", "gpus") if name in machines},
        }


@dataclass(frozen=True, slots=True, kw_only=True)
class Forecast:
    """The plan for `num_rows` further images and frames."""

    config: PrepareConfig | SegmentConfig
    output: Dataset
    census: Census
    num_rows: int

    @property
    def _lacks_overlays(self) -> bool:
        """Whether the job has too many frames to draw the overlays that its rehearsal drew by default."""
        config = self.config
        return isinstance(config, SegmentConfig) and not config.write_files and self.num_rows > MAX_FRAMES

    def output_bytes(self) -> int | None:
        """Returns the size of the finished output with all its files, or None if it has no results to judge by."""
        num_written = sum(entry.num_rows for entry in self.output.table())
        if not num_written:
            return None
        num_bytes = growing_bytes = 0
        for url, size_bytes in storage.list_file_sizes(self.output.url):
            path = url.removeprefix(self.output.url).lstrip("/")
            is_fixed = WRITTEN_ONCE.fullmatch(path) or (self._lacks_overlays and OVERLAY.fullmatch(path))
            num_bytes += size_bytes
            growing_bytes += 0 if is_fixed else size_bytes
        growth = self.census.growth("background")
        factor = 1 if growth == 1 else 1 + (growth - 1) * self._background_share()
        return round(num_bytes + factor * growing_bytes * self.num_rows / num_written)

    def _background_share(self) -> float:
        """Returns the share of the bytes of some flow shards that their background frames take."""
        entries, background_bytes, num_bytes = self.output.table(), 0, 0
        for place in anchor_positions(len(entries), SHARDS_OPENED):
            with suppress(GwmError), self.output.open_shard(entries[place].unit) as shard:
                groups = map(shard.metadata.row_group, range(shard.num_row_groups))
                columns = (group.column(number) for group in groups for number in range(group.num_columns))
                background_bytes += sum(
                    column.total_compressed_size
                    for column in columns
                    if column.path_in_schema.startswith(BACKGROUND)
                )
                num_bytes += entries[place].num_bytes
        return background_bytes / max(1, num_bytes)

    def time_and_cores(self, rehearsal: Rehearsal) -> dict[str, float]:
        """Returns the `hours` on the rehearsal's machines, and `cores_per_gpu` if these had GPUs."""
        times = self.num_rows / rehearsal.num_rows
        summary = rehearsal.summary
        if not ("machines" in summary and summary.get("network_busy")):
            return {"hours": in_hours(times * rehearsal.progress["seconds"])}
        stages = _StageSeconds(summary, network_stage(self.config)[0])
        others_s = sum(
            each * self.census.growth(COSTS_OF_STAGES.get(name, "rows"))
            for name, each in stages.others.items()
        )
        unwanted = OVERLAY_STAGES if self._lacks_overlays else ()
        starting_s = max(0.0, summary["seconds"]["total"] - stages.working_s())
        plan = {"hours": in_hours(starting_s * bool(times) + times * stages.working_s(others_s, unwanted))}
        if num_gpus := (machines := summary["machines"])["gpus"]:
            fed_s = stages.network_s / machines["network_workers"]
            plan["cores_per_gpu"] = round((machines["network_cpus"] + others_s / fed_s) / num_gpus, 1)
        return plan


class _StageSeconds:
    """A summary's seconds by stage, which leave out the start of workers, and their idle time at the end."""

    def __init__(self, summary: Mapping[str, Any], network: str) -> None:
        seconds, busy = dict(summary["seconds"]), summary["busy_workers"]
        total_s = seconds.pop("total")
        self._machines, self._network_busy = summary["machines"], summary["network_busy"]
        self._is_on_ray = summary["engine"] != "one process"
        self._later = {name: each for name, each in seconds.items() if name not in busy}
        """The steps before and after the job's units, such as tracking."""
        self.network_s: float = seconds[network]
        self.others: dict[str, float] = {
            name: seconds[name] for name in seconds.keys() & busy.keys() - {network}
        }
        """The stages that feed the network, and write its results."""
        names = [network, *self.others]
        self._units_wall_s: float = sum(seconds[name] for name in names) / sum(busy[name] for name in names)
        self._later_wall_s: float = max(0.0, total_s - self._units_wall_s)

    def working_s(self, others_s: float | None = None, unwanted: tuple[str, ...] = ()) -> float:
        """Returns the time that grows with the job, or what it would be if the other stages took `others_s`."""
        had_s = sum(self.others.values())
        others_s = had_s if others_s is None else others_s
        later_s = sum(each for name, each in self._later.items() if name not in unwanted)
        if self._is_on_ray:
            # The network's workers wait for as long as the other stages are the slower ones.
            with_waiting_s = self.network_s / self._network_busy * (others_s / had_s if had_s else 1.0)
            units_s = max(self.network_s, with_waiting_s) / self._machines["network_workers"]
            num_cpus = max(1, self._machines["cpus"])
            if not self._machines[
                "gpus"
            ]:  # all stages share the cores, of which a short rehearsal leaves some idle
                units_s = max(units_s, (self.network_s + others_s) / num_cpus)
            later_s /= num_cpus
        else:
            overlap = min(1.0, self._units_wall_s / (self.network_s + had_s))
            units_s = (self.network_s + others_s) * overlap
        return float(units_s + min(later_s, self._later_wall_s))


def in_hours(seconds: float) -> float:
    """Returns a duration in hours, with three significant digits."""
    return float(f"{seconds / 3600:.3g}")
