"""Collects the messages in the source that name an option or a command, and the commands that print each of them."""

import ast
import re
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any, NamedTuple, get_type_hints

import yaml
from pydantic import TypeAdapter, ValidationError

from gwm.cli.schema import CONFIGS, SERVERS, config_class, config_schema
from tests.helpers.paths import PROJECT

JOBS = ("prepare", "segment", "adapt")
LEARNERS = ("train", "adapt", "segment")
PRINTED_BY: Mapping[str, tuple[str, ...]] = {
    "adaptation/": ("adapt", "segment"),
    "cli/": (*CONFIGS,),
    "cli/dry_run.py": ("prepare",),
    "cli/final_summary.py min_quality min_object_score min_confidence": ("export",),
    "cli/final_summary.py prune decode.skip_noai max_failed_share": ("prepare", "segment"),
    "cli/final_summary.py model write_objects": ("segment",),
    "commands/adapt.py": ("adapt",),
    "commands/export.py": ("export",),
    "commands/prepare.py": ("prepare",),
    "cli/jobs.py tracking.uri": (*JOBS, "train", "evaluate"),
    "cli/unfinished.py part": (),  # it names the job that writes an input, with its command
    "cli/unfinished.py allow_unfinished": (
        "train",
        "segment",
        "evaluate",
        "export",
    ),  # they read flow or masks
    "commands/segment": ("segment",),
    "commands/train.py": ("train",),
    "common/": (*JOBS, "train", "evaluate"),
    "engine/": (*JOBS, "train", "evaluate"),
    "engine/bottleneck.py": (*JOBS, "evaluate"),
    "engine/bottleneck.py refine.method": ("segment",),
    "engine/bottleneck.py placement.train_worker.num_cpus cache.max_bytes": ("train",),
    "engine/executor.py": JOBS,
    "engine/failures.py placement.no_progress_timeout_s": (*JOBS, "evaluate"),
    "engine/planning.py": JOBS,
    "engine/progress.py": JOBS,
    "engine/resolve.py": (*JOBS, "evaluate"),
    "engine/resources.py num_workers placement.train_worker.num_gpus": ("train",),
    "extras/demo/": (),
    "extras/distill/": ("distill",),
    "extras/evaluate/": ("evaluate", "train"),
    "extras/evaluate/evaluate.py": ("evaluate",),
    "extras/evaluate/layouts.py dataset": ("evaluate",),  # gwm train chooses a layout itself
    "extras/evaluate/objects/evaluate.py": ("evaluate",),
    "extras/evaluate/objects/truth.py dataset": ("evaluate",),
    "extras/evaluate/plan.py": ("evaluate",),
    "extras/evaluate/predictions.py": ("evaluate",),
    "extras/evaluate/report.py": ("evaluate",),
    "extras/evaluate/unlabelled/": ("evaluate",),
    "extras/evaluate/validation_images.py": ("train", "distill"),
    "extras/export/": ("export",),
    "extras/recordings/": ("segment",),
    "extras/recordings/export/": ("export",),
    "extras/recordings/status.py min_quality": ("export",),
    "extras/recordings/time_of_day.py": ("segment", "export"),
    "extras/recordings/videos.py": ("segment", "export"),
    "extras/render/": ("segment",),
    "extras/render/cutouts.py": ("export",),
    "extras/review/": ("review",),
    "extras/serve/": ("serve",),
    "extras/serve/add_masks.py": (),
    "extras/serve/finder.py": (),
    "flow/": ("prepare",),
    "flow/estimate_flow.py estimator": ("adapt",),  # gwm prepare puts its section before it
    "formats/": (*JOBS, "train", "evaluate", "export"),
    "formats/checkpoints.py": ("train",),
    "formats/flow_reader.py": ("train",),
    "formats/originals.py": ("segment", "export"),
    "formats/migrate.py max_frames": ("prepare",),
    "formats/migrate.py tracks.num_objects": ("segment",),
    "formats/model.py": ("segment", "evaluate", "serve"),
    "formats/model.py segmenter.backbone segmenter.architecture": ("train", "adapt"),
    "formats/output_kinds.py initial_model allow_unfinished": ("train",),
    "formats/record.py": JOBS,
    "formats/video_flow.py": ("segment", "evaluate"),
    "inputs/": JOBS,
    "inputs/ keep_columns": ("segment",),
    "io/": (*JOBS, "evaluate", "export"),
    "labels/": (*JOBS, "train", "evaluate", "export"),
    "labels/truth/": (*LEARNERS, "evaluate"),
    "masks/": ("segment",),
    "media/": (*JOBS, "evaluate", "export"),
    "report/": ("segment",),
    "report/training.py": ("train",),
    "resume/": ("prepare", "segment"),
    "resume/input_changes.py": ("export",),
    "resume/input_changes.py prune": ("prepare", "segment"),  # the sentence names the command
    "resume/ keep_columns": ("segment",),
    "resume/ max_frames": ("prepare",),
    "roi/": JOBS,
    "tracking/": (*JOBS, "train", "evaluate"),
    "tracking/registered_model.py": (*LEARNERS, "evaluate", "export", "serve"),
    "training/": LEARNERS,
    "training/initial.py": ("train",),
    "training/instance": ("train",),
    "training/job.py initial_model": ("train",),
    "training/prior.py": ("train", "adapt"),
    "gwm_model/": ("segment", "adapt", "evaluate", "serve"),
    "gwm_model/flow/": ("prepare",),
}
"""The commands that print the messages of the modules whose paths begin so. The longest path counts, and one that is
followed by options counts first, for these options. None prints what is said to Python programs."""
NO_MESSAGES = ("config.py", "help_pages.py", "placement.py", "effects.py")
"""They describe or check the options of their own config."""


class Message(NamedTuple):
    """A text in the source, with {} for each value that is filled in."""

    path: str
    text: str

    def options(self) -> set[str]:
        """The options that it names: before an equals sign, or by a name that is no plain word."""
        known = {option for command in (*CONFIGS, *SERVERS) for option in options_of(command)}
        named = re.findall(r"(?<![\w./{-])([a-z][a-z_.]*[a-z])(=?)", self.text)
        return {name for name, sign in named if name in known and (sign or not name.isalpha())} | {
            name for name, sign in named if sign and "." in name
        }

    def commands(self) -> set[str]:
        """The commands that it names."""
        return {*re.findall(r"\bgwm (\w+)", self.text)} & {*CONFIGS, *SERVERS}

    def printed_by(self, option: str) -> tuple[str, ...]:
        """The commands that can print it."""
        keys = (key.split() for key in PRINTED_BY)
        fitting = (key for key in keys if self.path.startswith(key[0]) and option in (key[1:] or [option]))
        return PRINTED_BY[" ".join(max(fitting, key=lambda key: (len(key) > 1, len(key[0]))))]


@cache
def options_of(command: str) -> set[str]:
    """The dotted names of a command's options and sections."""
    schema = config_schema(command)

    def names(section: dict[str, Any]) -> Iterator[str]:
        for name, value in section["properties"].items():
            yield name
            if "$ref" in value:
                yield from (
                    f"{name}.{each}" for each in names(schema["$defs"][value["$ref"].rpartition("/")[2]])
                )

    return {*names(schema)}


def takes(command: str, option: str, value: str) -> bool:
    """Whether a command has an option, and the value as it is typed has that option's type."""
    if option not in options_of(command):
        return False
    kind = config_class(command)
    for name in option.split("."):
        kind = get_type_hints(kind)[name]
    try:
        TypeAdapter(kind).validate_python(yaml.safe_load(value))
    except ValidationError:
        return False
    return True


@cache
def messages() -> list[Message]:
    """All texts of several words in the source, but for docstrings."""
    found = []
    for path in sorted([*PROJECT.glob("pipeline/gwm/**/*.py"), *PROJECT.glob("gwm_model/**/*.py")]):
        nodes = [] if path.name in NO_MESSAGES else [*ast.walk(ast.parse(path.read_text()))]
        inner = {node.value for node in nodes if isinstance(node, ast.Expr)}
        inner |= {part for node in nodes if isinstance(node, ast.JoinedStr) for part in node.values}
        for node in nodes:
            if isinstance(node, ast.JoinedStr | ast.Constant) and node not in inner:
                parts = node.values if isinstance(node, ast.JoinedStr) else [node]
                text = "".join(str(part.value) if isinstance(part, ast.Constant) else "{}" for part in parts)
                name = path.relative_to(PROJECT).as_posix().removeprefix("pipeline/gwm/")
                found += [Message(name, text)] * (" " in text)
    return found
