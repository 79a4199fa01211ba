"""Records the options that a rerun may change, so that one which is left out keeps its value.

dataset.json has the other options that decide a result. A rerun that differs in one of those is refused.
"""

from collections.abc import Collection
from typing import Any

from gwm.common.fingerprint import Scalar, flatten
from gwm.formats import migrate, ownership
from gwm.formats.job_states import read_progress
from gwm.formats.ownership import receipts
from gwm.formats.record import read_record
from gwm.io import storage

FILE = f"{receipts.FOLDER}/options.json"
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


def kept_values(config: Any) -> dict[str, Scalar]:
    """Returns the values of a config's kept options, by their dotted names."""
    return {name: value for name, value in flatten(config).items() if KEPT & {name, name.partition(".")[0]}}


def record_options(output: str, config: Any) -> None:
    """Records the kept options of a job that has passed its checks."""
    ownership.write_bytes(
        storage.join(output, FILE), storage.encode_json(kept_values(config)), ownership.proven
    )


def recorded_options(output: str, left_out: Collection[str]) -> dict[str, Scalar]:
    """Returns the values that the last run into an output had for the kept options that are `left_out`.

    Raises GwmError if the output was made with such an option, and its value is unknown.
    """
    recorded = read_progress(output, FILE)
    if not recorded and (record := read_record(output)):
        recorded = migrate.kept_options(output, record.values, left_out)
    return {name: value for name, value in recorded.items() if name in left_out}
