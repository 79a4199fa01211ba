"""Keeps a command out of a folder that is another kind of output, whose report and summary it would replace."""

from contextlib import suppress

from gwm.common.console import without_secrets
from gwm.common.errors import GwmError
from gwm.formats.dataset import kind_of
from gwm.formats.job_states import PROGRESS_FILE, begun_command, read_progress
from gwm.io import storage

EXPORT_LIST = ".gwm_export"
"""The hidden file that makes a folder an export. It has the checksum of each exported file, by its name."""
KINDS = {
    "prepare": "flow",
    "segment": "masks",
    **dict.fromkeys(("train", "adapt", "distill"), "model"),
    "evaluate": "scores",
    "export": "export",
    "demo": "demo",
}
"""The kind of output that each command writes."""
IN_WORDS = {"scores": "the scores of gwm evaluate", "export": "an export", "demo": "the results of gwm demo"}


def check_kind(command: str, output: str) -> None:
    """Raises GwmError if a folder is an output of another kind than the command writes. It writes nothing."""
    if not storage.is_folder(output):
        return
    if command == "export" and _has_export(output):  # earlier versions also exported into other outputs
        return
    kind = _recorded_kind(output) or _kind_by_command(output) or ("export" if _has_export(output) else None)
    if kind not in (None, KINDS[command]):
        content = IN_WORDS.get(str(kind), f"a {kind} dataset")
        raise GwmError(f"{without_secrets(output)} holds {content} already: choose another output.")


def _has_export(output: str) -> bool:
    return storage.exists(storage.join(output, EXPORT_LIST))


def _recorded_kind(output: str) -> str | None:
    with suppress(GwmError):  # a user's own dataset.json matters only to the commands that need this name
        return kind_of(output)
    return None


def _kind_by_command(output: str) -> str | None:
    """Returns the kind that the command writes which has worked in a folder without dataset.json."""
    commands = [begun_command(output) or ""]
    for name, own_key in (("summary.json", "units"), (PROGRESS_FILE, "state")):
        is_file = not storage.is_folder(storage.join(output, name))
        report = read_progress(output, name) if is_file else {}
        if own_key in report:
            commands.append(str(report.get("command")))
    return next((KINDS[command] for command in commands if command in KINDS), None)
