"""Parses a command line into a config, and rejects common mistakes with IN and OUT before anything is written."""

import json
import posixpath
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import Any

from gwm.cli.places import FORMATS, RESULTS, TABLES, beside, first_value, input_of, with_keys
from gwm.cli.schema import CONFIGS, PLACES
from gwm.common.config_files import read_config_files
from gwm.common.console import REFUSED, inform, printable
from gwm.common.errors import GwmError
from gwm.common.fingerprint import Scalar, flatten
from gwm.common.load_config import (
    NO_OPTIONS,
    TO_BE_GIVEN,
    Options,
    load_config,
    merged_values,
    python_options,
)
from gwm.config import MAY_DIFFER, DecodeLimits, ExportConfig, TrainConfig
from gwm.formats import kept_options
from gwm.formats.dataset import Dataset, kind_of
from gwm.formats.job_states import inputs_path
from gwm.formats.output_kinds import check_kind
from gwm.inputs.files import is_there
from gwm.inputs.kinds import IMAGE_SUFFIXES, VIDEO_SUFFIXES, is_web
from gwm.inputs.search import input_root
from gwm.inputs.sources import find_images, matched_by
from gwm.inputs.tables import LIST_SUFFIXES
from gwm.io import storage
from gwm.resume.moves import follow_move
from gwm.tracking.registered_model import is_named
from gwm_model.config import SegmenterConfig

MEDIA_COMMANDS = ("prepare", "adapt", "distill", "segment")
"""Commands that read the user's own images and videos."""
MEDIA_SUFFIXES = tuple(IMAGE_SUFFIXES | VIDEO_SUFFIXES)
FILES_LOOKED_AT = 1000
LINES_TRIED = 5
LINE_SHOWN = 40


def read_command_line(command: str, path: str | None, words: Sequence[str], *, is_here: bool = True) -> Any:
    """Returns the config that a file and the arguments give, as `read_config` does."""
    return read_config(command, path, with_keys(command, words), is_here=is_here)


def read_config(
    command: str,
    path: str | None,
    words: Sequence[str],
    options: Options = NO_OPTIONS,
    *,
    is_here: bool = True,
) -> Any:
    """Returns the config that a file, `key=value` arguments and Python values give. It names a missing output.

    Raises GwmError for mistakes. Checks that read files run only if `is_here`: the command will run on this machine.
    """
    values, derived = merged_values(CONFIGS[command], path, words, options), {}
    for name, keys in PLACES[command].items():
        if "output" not in keys and first_value(values, keys) is None:
            usage = f"gwm {command} {' '.join(PLACES[command])}"
            raise GwmError(f"{name} is missing: the usage is {usage}, and gwm {command} --help has examples.")
    if command == "export" and values["format"] == TO_BE_GIVEN:
        values["format"] = _format_of(values["output"], has_masks=values["masks"] is not None)
        derived["format"] = values["format"]
    has_no_output = values["output"] == TO_BE_GIVEN
    if has_no_output:
        source = str(first_value(values, next(iter(PLACES[command].values()))))
        derived["output"] = beside(source, _ending(command, values))
    config = load_config(CONFIGS[command], path, words, {**options, **derived})
    if is_here:
        _refuse_mistakes(command, config)
        if kept := kept_by_output(command, config, left_out(command, config, path, words, options)):
            config = load_config(CONFIGS[command], path, words, {**options, **derived, **kept})
    if command == "train" and config.initial_model:
        given = _given_names(path, words, options)
        defaults = tuple(key for key in _segmenter_defaults(config) if f"segmenter.{key}" in given)
        config = replace(config, given_defaults=defaults)
    if has_no_output:
        inform(f"gwm: no output was named, so results go to {config.output}.")
    return config


def left_out(
    command: str, config: Any, path: str | None, words: Sequence[str], options: Options = NO_OPTIONS
) -> set[str]:
    """Returns the names of the options that an output keeps, and that the user has not given for this config."""
    if command not in (*kept_options.COMMANDS, "export"):
        return set()
    given = _given_names(path, words, options)
    names = kept_options.kept_values(config).keys() - given
    if command != "export":
        return names
    if config.clock.pattern is not None or not config.clock.from_names:  # each excludes the other
        names -= {"clock.pattern", "clock.from_names"}
    return {name for name in names if name.partition(".")[0] in kept_options.EXPORTED}


def left_to_initial_model(config: Any) -> set[str]:
    """Returns the names of the options for which a training takes the values of its initial model."""
    if not isinstance(config, TrainConfig) or not config.initial_model:
        return set()
    return {f"segmenter.{key}" for key in _segmenter_defaults(config) if key not in config.given_defaults}


def _given_names(path: str | None, words: Sequence[str], options: Options) -> set[str]:
    """Returns the dotted names of the options that a file, the arguments or Python values give."""
    given = {word.partition("=")[0] for word in words}
    given.update(name for layer in (*read_config_files(path), options) for name in python_options(layer))
    return given


def _segmenter_defaults(config: TrainConfig) -> list[str]:
    """Returns the segmenter's options that have their default values, of those that may differ from a model's."""
    values = flatten(config.segmenter)
    defaults = flatten(SegmenterConfig())
    return [key for key in MAY_DIFFER if values[key] == defaults[key]]


def kept_by_output(command: str, config: Any, names: set[str]) -> Options:
    """Returns the values that a job's output or an export's masks keep of some options, if not the config's."""
    if not names:
        return NO_OPTIONS
    defaults = kept_options.kept_values(config)
    if command == "export":
        output, recorded = config.masks, _kept_for_export(config, names)
    else:
        output = config.output
        recorded = kept_options.recorded_options(output, _inputs_as_recorded(command, config), names)
    kept = {name: value for name, value in recorded.items() if value != defaults[name]}
    if kept:
        shown = " ".join(f"{name}={json.dumps(value)}" for name, value in kept.items())
        inform(f"gwm: {output} keeps {shown} from its last run.")
    return kept


def _kept_for_export(config: ExportConfig, names: set[str]) -> dict[str, Scalar]:
    """Returns the values that the jobs of some masks had for these options. Raises GwmError if they disagree."""
    if config.masks is None or config.format not in kept_options.OF_RECORDINGS:
        return {}
    jobs = kept_options.options_of_all_jobs(config.masks)
    found = {name: {job[name] for job in jobs if name in job} for name in sorted(names)}
    if disputed := [
        " or ".join(sorted(f"{name}={json.dumps(value)}" for value in values))
        for name, values in found.items()
        if len(values) > 1 and config.format in kept_options.EXPORTED[name.partition(".")[0]]
    ]:
        raise GwmError(
            f"The jobs of {config.masks} had different options, so the export needs one of them: {'; '.join(disputed)}."
        )
    return {name: values.pop() for name, values in found.items() if len(values) == 1}


def _inputs_as_recorded(command: str, config: Any) -> str:
    """Returns the name under which a job's output knows its inputs, even if they have moved since."""
    spec = input_of(command, config)
    output = Dataset.found(config.output)
    with suppress(GwmError):  # the command names such a fault itself, in its own order
        if output and not kept_options.read_options(output.url, inputs_path(spec, output.root)):
            output = follow_move(output, spec, config.decode, output.read_manifest, writes=False)
        return inputs_path(spec, (output and output.root) or input_root(spec))
    return spec


def _ending(command: str, values: dict[str, Any]) -> str:
    """Returns the suffix that is added to the input's name to make the default output name."""
    if command == "export":
        return FORMATS.get(values["format"], f"-{values['format']}")
    return f"-{RESULTS[command]}"


def _format_of(output: str, *, has_masks: bool) -> str:
    """Infers the export format from the output's suffix or table name. Masks exported to a folder become cut-outs."""
    stem, suffix = posixpath.splitext(output.lower())
    found = next((name for name, ending in FORMATS.items() if ending == suffix), None)
    if suffix in (".csv", ".parquet"):
        found = next(filter(stem.endswith, TABLES), found)
    if found is None and has_masks and not suffix:
        return "cutouts"
    if found is None:
        raise GwmError(
            f"format= is missing, and the name {output} does not imply a format: gwm export --help lists the formats "
            "for masks, flow and models."
        )
    return found


def _refuse_mistakes(command: str, config: Any) -> None:
    source, (*_, (second,)) = input_of(command, config), PLACES[command].values()
    other = getattr(config, second)
    if storage.exists(other) and _is_input(command, other) and not _is_input(command, source):
        raise GwmError(
            f"The input comes first, so {other} should be the first argument: gwm {command} {other} {source}."
        )
    if command in MEDIA_COMMANDS:
        _refuse_input(source, config.decode)
    if command in RESULTS:
        better = beside(source, _ending(command, {}))
        _refuse_output(source, config.output, better)
    check_kind(command, config.output)
    if command in MEDIA_COMMANDS:
        _refuse_mixture(source, config.output, better)


def _is_input(command: str, place: str) -> bool:
    """Whether this path or URL holds what the command reads: images or videos, or a suitable output of gwm."""
    kind = "model" if command not in MEDIA_COMMANDS and is_named(place) else kind_of(place)
    if command not in MEDIA_COMMANDS:
        return kind in next(iter(PLACES[command].values()))
    try:
        return kind is None and next(find_images(place, archives=True, trust_lists=False), None) is not None
    except GwmError:
        return False


def _refuse_input(source: str, limits: DecodeLimits) -> None:
    """Raises GwmError if the input is an output of gwm, or a text file that is not a list of inputs."""
    if not is_web(source) and storage.is_folder(source) and kind_of(source) is not None:
        raise GwmError(
            f"{source} was made by gwm and is an output, not an input: give the original images or videos."
        )
    if source.lower().endswith(tuple(LIST_SUFFIXES)) and (is_web(source) or storage.exists(source)):
        listed = [*islice(find_images(source, archives=True, limits=limits), LINES_TRIED)]
        if not any(
            is_web(entry.url) or entry.url.startswith(REFUSED) or is_there(entry.url) for entry in listed
        ):
            name = printable(posixpath.dirname(listed[0].name) if listed[0].span_s else listed[0].name)
            shown = name if len(name) <= LINE_SHOWN else f"{name[:LINE_SHOWN]}…"
            raise GwmError(
                f"{source} is read as a list of images and videos, and there is no '{shown}'. Relative paths count "
                f"from the list's folder, {input_root(source)}."
            )


def _refuse_output(source: str, output: str, better: str) -> None:
    """Raises GwmError if the output is the input itself, or is a file rather than a folder."""
    if storage.absolute(output) == storage.absolute(source):
        raise GwmError(f"{output} is both input and output: name a new folder, such as {better}.")
    is_file = storage.exists(output) and not storage.is_folder(output)
    if is_file or output.lower().endswith(MEDIA_SUFFIXES):
        raise GwmError(
            f"The output must be a folder, not a file like {output}: name a folder, such as {better}."
        )


def _refuse_mixture(source: str, output: str, better: str) -> None:
    """Raises GwmError if the next run would read results as inputs, or if results could overwrite the user's files."""
    is_input = matched_by(source)
    if any(is_input(storage.join(output, f"x{suffix}")) for suffix in (".png", ".mp4")):
        raise GwmError(
            f"{output} lies in {source}, where the next run would read the results as inputs: name a folder beside "
            f"it, such as {better}."
        )
    files = (url for url, _ in storage.list_file_sizes(output, is_deep=False))
    theirs = [url for url in islice(files, FILES_LOOKED_AT) if url.lower().endswith(MEDIA_SUFFIXES)]
    if theirs and kind_of(output) is None:
        raise GwmError(
            f"{output} has files of yours, such as {posixpath.basename(theirs[0])}, that results could overwrite: "
            f"name a new folder, such as {better}."
        )
