"""Keeps a command out of a closed output, and out of one of another kind, whose report and summary it would replace."""

from contextlib import suppress
from pathlib import Path

from gwm.common.console import without_secrets
from gwm.common.errors import GwmError
from gwm.formats.job_states import PROGRESS_FILE, begun_command, read_progress
from gwm.formats.layouts import MASKS
from gwm.formats.model import is_fallback
from gwm.formats.model_folder import has_model
from gwm.formats.record import DatasetRecord, read_record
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
    """Raises GwmError if an output is closed, is of another kind, or lies among another's shards. It writes nothing."""
    _check_outside_datasets(output)
    if not storage.is_folder(output):
        return
    record = _record_of(output)
    kind = record.kind if record else _kind_without_record(output)
    if kind not in (None, KINDS[command]):
        content = IN_WORDS.get(str(kind), f"a {kind} dataset")
        raise GwmError(f"{without_secrets(output)} holds {content} already: choose another output.")
    if record and record.is_closed:
        record.check_not_closed(output, _option_to_reuse(record, output))
    if command == "segment" and not record:  # masks have none while their own model is trained
        model = storage.join(output, "model")
        if (of_model := _record_of(model)) and not has_model(model):
            of_model.check_not_closed(output)


def _check_outside_datasets(output: str) -> None:
    """Raises GwmError if a file or folder would lie among a dataset's shards, where readers would take it for one."""
    folder = storage.absolute(output)
    if storage.is_local(folder):
        folder = Path(folder).resolve().as_posix()  # a link may lead there
    while "/" in folder:
        folder, _, name = folder.rpartition("/")
        if name in MASKS.folders and folder and not folder.endswith("/") and _record_of(folder):
            raise GwmError(
                f"{without_secrets(output)} lies in {name}/ of {without_secrets(folder)}, which is only for gwm's "
                "own files: choose another output."
            )


def _option_to_reuse(record: DatasetRecord, output: str) -> str:
    """Returns the option that gives a new output the model which a closed one has trained; empty without any."""
    if record.kind == "model" and "flow" in record.values:
        if has_model(output):
            return f"initial_model={output}"
        return f"initial_model={output} allow_unfinished=true" if _has_checkpoint(record, output) else ""
    if record.kind == "model":
        is_distillation = "batch_size" in record.values
        folder = storage.join(output, "teacher") if is_distillation else output
    else:
        folder = storage.join(output, "model")
    return f"model={folder}" if has_model(folder) and not is_fallback(folder) else ""


def _has_checkpoint(record: DatasetRecord, training: str) -> bool:
    """Whether an unfinished training has an intact checkpoint, and the frozen backbone that belongs to it."""
    from gwm.formats.checkpoints import CHECKPOINTS, INITIAL_MODEL, Checkpoints  # it imports torch

    if record.text("initial_model_sha256") and not has_model(storage.join(training, INITIAL_MODEL)):
        return False
    checkpoint, _ = Checkpoints(storage.join(training, CHECKPOINTS)).newest()
    return checkpoint is not None


def _record_of(output: str) -> DatasetRecord | None:
    with suppress(GwmError):  # a user's own dataset.json matters only to the commands that need this name
        return read_record(output)
    return None


def _kind_without_record(output: str) -> str | None:
    if has_model(output):
        return "model"
    has_export = storage.exists(storage.join(output, EXPORT_LIST))
    return _kind_by_command(output) or ("export" if has_export else None)


def _kind_by_command(output: str) -> str | None:
    """Returns the kind that the command writes which has worked in a folder without dataset.json."""
    commands = [begun_command(output) or ""]
    for name, own_key in (("summary.json", "units"), (PROGRESS_FILE, "state")):
        is_file = not storage.is_folder(storage.join(output, name))
        report = read_progress(output, name) if is_file else {}
        if own_key in report:
            commands.append(str(report.get("command")))
    return next((KINDS[command] for command in commands if command in KINDS), None)
