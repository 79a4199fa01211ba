"""Records the options that a rerun may change, so that one which is left out keeps its value.

Each job that shares an output has its own, under its inputs as `job_states.inputs_path` names them. dataset.json has
the other options that decide a result. A rerun that differs in one of those is refused.
"""

from collections.abc import Collection, Mapping
from typing import Any

from gwm.common.fingerprint import Scalar, flatten
from gwm.formats import migrate, ownership
from gwm.formats.job_states import inputs_hash, inputs_path, read_progress, read_states
from gwm.formats.ownership import receipts
from gwm.formats.record import read_record
from gwm.io import storage
from gwm.io.listing import in_order

FOLDER = f"{receipts.FOLDER}/options"
FILE_OF_ALL = f"{receipts.FOLDER}/options.json"
"""The file in which gwm 0.2.0 kept the options of whichever job ran last."""
COMMANDS = ("prepare", "segment")
"""The commands that have such options."""
KEPT = frozenset(
    {
        *("frames", "decode.skip_noai", "decode.read_annotations"),
        *("max_frames", "skip_motionless"),
        *("tracks", "clock", "events", "write_files", "cutouts"),
    }
)
"""The options and sections that decide what an output holds. Those that say how one run works are not kept."""

EXPORTED = {"clock": ("videos", "events", "objects"), "events": ("videos", "events")}
"""The sections that an export takes from its masks, each with the formats whose rows it decides."""
OF_RECORDINGS = ("videos", "events", "objects", "tracks", "mot", "cvat_mot")
"""The formats that take them. Each of these names the videos that are not to be trusted, which depends on events."""


def kept_values(config: Any) -> dict[str, Scalar]:
    """Returns the values of a config's kept options, by their dotted names."""
    return {name: value for name, value in flatten(config).items() if KEPT & {name, name.partition(".")[0]}}


def record_options(output: str, inputs: str, config: Any) -> None:
    """Records the kept options of a job that has passed its checks."""
    former = _shared_out(output)
    for job, values in (former | {inputs: kept_values(config)}).items():
        ownership.write_bytes(
            storage.join(output, _file_of(job)), storage.encode_json(values), ownership.proven
        )
    if former:
        ownership.delete(storage.join(output, FILE_OF_ALL), ownership.proven)


def read_options(output: str, inputs: str) -> Mapping[str, Scalar]:
    """Returns the kept options of the last run over these inputs; empty if none are recorded."""
    return _shared_out(output).get(inputs) or read_progress(output, _file_of(inputs))


def recorded_options(output: str, inputs: str, left_out: Collection[str]) -> dict[str, Scalar]:
    """Returns the values that the last run over these inputs had for the kept options that are `left_out`."""
    return {name: value for name, value in read_options(output, inputs).items() if name in left_out}


def options_of_all_jobs(output: str) -> list[Mapping[str, Scalar]]:
    """Returns the kept options of each job that has written an output."""
    if former := _shared_out(output):
        return [*former.values()]
    files = storage.list_folder(storage.join(output, FOLDER))
    return [*in_order(lambda url: read_progress(output, storage.relative(url, output)), files)]


def _file_of(inputs: str) -> str:
    return f"{FOLDER}/{inputs_hash(inputs)}.json"


def _shared_out(output: str) -> dict[str, dict[str, Scalar]]:
    """Returns the options in FILE_OF_ALL, if there is one, for each job that has written the output."""
    options = read_progress(output, FILE_OF_ALL)
    if not options:
        return {}
    record = read_record(output)
    states = sorted(read_states(output), key=lambda job: job.progress.get("updated", 0))
    first = inputs_path(record.inputs, record.root) if record else "."
    return migrate.options_by_job(options, [first, *(job.inputs for job in states if job.has_begun)])
