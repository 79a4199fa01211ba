"""The output folder of the demo: the check before any work, and its summary."""

from collections.abc import Mapping
from typing import Any

from gwm.formats import ownership
from gwm.formats.record import closed_error, read_record
from gwm.io import storage
from gwm.report.page import NAME

Summaries = Mapping[str, Mapping[str, Any]]
"""The summary of each command that ran."""


def check_folder(output: str, layout_by_job: Mapping[str, ownership.Layout]) -> None:
    """Raises GwmError if a job's subfolder is closed, or if a user's file has a name that the demo or a job needs."""
    ownership.check_output(output, ownership.Layout())
    for folder, layout in layout_by_job.items():
        url = storage.join(output, folder)
        ownership.check_output(url, layout)
        if (record := read_record(url)) and record.is_closed:
            raise closed_error(output)


def total_units(summaries: Summaries) -> dict[str, int]:
    """Returns the numbers of done, skipped and quarantined units of all commands together."""
    outcomes = ("done", "skipped", "quarantined")
    return {name: sum(each["units"][name] for each in summaries.values()) for name in outcomes}


def write_summary(
    output: str, summaries: Summaries, seconds: float, results: Mapping[str, Any]
) -> dict[str, Any]:
    """Writes and returns summary.json, with the unit counts of all commands and the demo's own `results`."""
    summary = {
        "command": "demo",
        "report": storage.join(output, NAME),
        "units": total_units(summaries),
        "seconds": round(seconds, 3),
        **results,
    }
    ownership.write_by_product(output, "summary.json", storage.encode_json(summary))
    return summary
