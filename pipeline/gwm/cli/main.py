"""The command line: `gwm COMMAND IN OUT key=value …`.

Heavy libraries are imported by the command that needs them, so that help and usage errors appear at once.
Exit codes: 0 all done; 1 an error, with a message on stderr; 2 done, but something is in quarantine; 130 interrupted.
"""
# ruff: noqa: ARG001  every handler declares `debug`, which `_register` reads

import inspect
import logging
import os
import sys
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from contextlib import redirect_stdout
from functools import partial, wraps
from typing import Annotated, Any

import typer
from typer.core import TyperCommand, TyperGroup

from gwm.cli import help_pages
from gwm.cli.interrupts import GOES_ON, Interrupts, handled_by, leave
from gwm.cli.running import Implementation, function_of, run_command
from gwm.cli.schema import CONFIGS, complete_command, complete_word, schema_json, see_equals_sign
from gwm.common.console import getting_ready, print_result, say, version
from gwm.common.errors import DONE, FAILED, INTERRUPTED, PARTIAL, GwmError, causes_of
from gwm.common.load_config import config_yaml, load_config
from gwm.common.local_ray import keep_ray_to_this_machine
from gwm.common.torch_setup import collect_garbage_rarely, shorten_spin_waits
from gwm.config import ServeConfig
from gwm.engine.failures import unwrap
from gwm_model.errors import first_line

Words = Annotated[list[str] | None, typer.Argument(hidden=True, autocompletion=complete_word)]
ConfigFile = Annotated[
    str | None, typer.Option("--config", metavar="FILE", help="Read options from a YAML config.")
]
PrintConfig = Annotated[bool, typer.Option("--print-config", help="Print the whole config and exit.")]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Print what would be done and exit.")]
Command = Annotated[str, typer.Argument(metavar="COMMAND", hidden=True, autocompletion=complete_command)]
Debug = Annotated[bool, typer.Option("--debug", help="Show the traceback of an error.")]
Address = Annotated[
    str | None,
    typer.Option(
        "--address",
        metavar="URL",
        envvar=["RAY_API_SERVER_ADDRESS", "RAY_ADDRESS"],
        help="The cluster's dashboard, as http://HEAD:8265.",
    ),
]


class _Command(TyperCommand):
    """A command whose help shows its page from `help_pages` and then its flags, without typer's usage line."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        formatter.write(f"{self.help}\n")
        self.format_options(ctx, formatter)


class _Group(TyperGroup):
    """The top-level command, whose help shows `help_pages.GWM` and then its flags, without typer's usage line."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        formatter.write(f"{self.help}\n")
        self.format_options(ctx, formatter)
        formatter.write(help_pages.MORE)

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Prints nothing, because the help text already lists the commands in their order of use."""


app = typer.Typer(
    name="gwm", cls=_Group, help=help_pages.GWM, pretty_exceptions_enable=False, rich_markup_mode=None
)


@app.callback(invoke_without_command=True)
def options(
    context: typer.Context,
    show_version: Annotated[bool, typer.Option("--version", help="Print the version and exit.")] = False,
) -> int:
    """Prints the version, or the help text if no command is given."""
    if show_version:
        print_result(f"gwm {version()}\n")
    elif context.invoked_subcommand is None:
        print_result(context.get_help() + "\n")
    return DONE


def _register(handler: Callable[..., int], name: str = "") -> Callable[..., int]:
    """Adds a command with its help page, by default under its handler's name. Its errors become exit codes."""

    @wraps(handler)
    def guarded(*arguments: Any, **keywords: Any) -> int:
        given = inspect.signature(handler).bind(*arguments, **keywords).arguments
        interrupts = Interrupts()
        try:
            with interrupts.raised():
                return handler(**given)
        except (KeyboardInterrupt, Exception) as error:
            if interrupts.have_arrived or isinstance(error, KeyboardInterrupt):
                say(GOES_ON)
                return INTERRUPTED
            _say_error(error, given.get("debug", False))
            return FAILED

    name = name or handler.__name__
    return app.command(name, cls=_Command, help=getattr(help_pages, name.upper()))(guarded)


def _config_command(name: str) -> Callable[..., int]:
    """Returns the handler of `gwm NAME`, which reads a config and calls the function of that name."""

    def command(
        words: Words = None,
        config: ConfigFile = None,
        print_config: PrintConfig = False,
        dry_run: DryRun = False,
        debug: Debug = False,
    ) -> int:
        return _run_command(name, words or [], config, print_config, dry_run)

    return command


for _name in ("segment", "adapt", "prepare", "train", "distill", "evaluate"):
    _register(_config_command(_name), _name)


@_register
def export(words: Words = None, debug: Debug = False) -> int:
    """Converts masks, flow or a model into the format of another tool."""
    return _run_command("export", words or [], None, print_config=False, dry_run=False)


@_register
def serve(values: Words = None, debug: Debug = False) -> int:
    """Serves a model over HTTP."""
    named = [word if "=" in word else f"model={word}" for word in values or []]
    config = load_config(ServeConfig, None, named)
    with getting_ready():
        run_server = import_command("serve")
    run_server(config)
    return DONE


@_register
def review(values: Words = None, debug: Debug = False) -> int:
    """Serves a page on which the user corrects masks and saves them as training examples."""
    if not values:
        raise GwmError(
            "MASKS is missing: the usage is gwm review MASKS, where MASKS is an output of gwm segment."
        )
    with getting_ready():
        run_server = import_command("review")
    from gwm.extras.review.review import ReviewConfig

    run_server(load_config(ReviewConfig, None, [word if "=" in word else f"masks={word}" for word in values]))
    return DONE


@_register
def demo(
    output: Annotated[
        str, typer.Option("--output", metavar="DIR", help="Where everything goes.")
    ] = "gwm-demo",
    videos: Annotated[
        str | None, typer.Option("--videos", metavar="PATH", help="Use your videos instead of rendered ones.")
    ] = None,
    debug: Debug = False,
) -> int:
    """Runs the whole pipeline on rendered videos, or on the user's."""
    # It starts a Ray of its own, whose settings Ray reads when it is imported.
    os.environ.pop("RAY_ADDRESS", None)
    keep_ray_to_this_machine(None)
    from gwm.formats.output_kinds import check_kind

    check_kind("demo", output)
    return _run_and_show(
        lambda: import_command("demo")(output=output, videos=videos),
        videos or "rendered videos",
        output,
    )


@_register
def status(
    outputs: Annotated[list[str] | None, typer.Argument(hidden=True)] = None,
    address: Address = None,
    debug: Debug = False,
) -> int:
    """Shows the progress of outputs, or the jobs of a cluster."""
    from gwm.cli.status import show_jobs, show_outputs

    if outputs:
        show_outputs(outputs)
    else:
        show_jobs(address)
    return DONE


@_register
def submit(
    command: Command,
    words: Words = None,
    config: ConfigFile = None,
    address: Address = None,
    follow: Annotated[
        bool, typer.Option("--follow", help="Show the job's log, and exit with its exit code.")
    ] = False,
    env: Annotated[
        list[str] | None,
        typer.Option("--env", metavar="NAME", help="Pass this environment variable on to the job."),
    ] = None,
    dry_run: DryRun = False,
    debug: Debug = False,
) -> int:
    """Runs a command as a job on a Ray cluster."""
    from gwm.cli.jobs import submit as send

    return send(command, config, words or [], address=address, env=env or [], wait=follow, is_dry=dry_run)


@_register
def verify(
    dataset: Annotated[str, typer.Argument(metavar="DATASET", hidden=True)],
    repair: Annotated[
        bool, typer.Option("--repair", help="Delete damaged files, so that a rerun writes them again.")
    ] = False,
    debug: Debug = False,
) -> int:
    """Checks an output's Parquet shards against its index; if all is well, or with --repair, rebuilds the index."""
    from gwm.resume.verify import verify as check

    return FAILED if check(dataset, repair=repair) else DONE


@_register
def schema(command: Command, debug: Debug = False) -> int:
    """Prints the JSON Schema of a command's config."""
    print_result(schema_json(command))
    return DONE


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs one command and returns its exit code."""
    see_equals_sign()
    shorten_spin_waits()
    if arguments is None:  # the process is gwm's own
        collect_garbage_rarely()
    try:
        return int(app(args=arguments, prog_name="gwm", standalone_mode=False) or DONE)
    except Exception as error:
        # Typer's own complaints about options are the only ones that know how to show themselves.
        message = getattr(error, "format_message", None)
        if message is None:
            raise
        value = getattr(error, "option_name", "").strip("-").replace("-", "_")
        own = CONFIGS.get(getattr(getattr(error, "ctx", None), "info_name", ""))
        if any(value in config.__dataclass_fields__ for config in ([own] if own else CONFIGS.values())):
            say(f"gwm: Write {value}=…, not --{value}.")
        else:
            say(f"gwm: {str(message()).strip()} See gwm --help.")
        return FAILED
    finally:
        if arguments is None:  # Ray repeats its warnings as the process ends
            sys.stdout = sys.stderr


def _run_command(name: str, words: list[str], path: str | None, print_config: bool, dry_run: bool) -> int:
    """Reads a command's config, runs the command, and shows its result; returns the exit code."""
    from gwm.cli.command_line import read_command_line
    from gwm.cli.final_summary import show_plan
    from gwm.cli.places import input_of, with_keys

    if print_config:
        print_result(config_yaml(CONFIGS[name], path, with_keys(name, words)))
        return DONE
    config = read_command_line(name, path, words)
    if dry_run:
        from gwm.cli.dry_run import describe

        show_plan(describe(config))
        return DONE
    if name != "export":
        keep_ray_to_this_machine(config.placement.address)
    run = partial(run_command, name, config, words, import_command)
    return _run_and_show(run, input_of(name, config), config.output)


def _run_and_show(command: Callable[[], Mapping[str, Any]], source: str, output: str) -> int:
    """Runs a command and shows its result; returns the exit code.

    Only the result goes to stdout, where programs read it. Ray would print its warnings there.
    """
    from gwm.cli.final_summary import is_partial, show_result

    began = time.monotonic()
    with getting_ready(), redirect_stdout(sys.stderr):
        summary = command()
    show_result(summary, source, output, time.monotonic() - began)
    return PARTIAL if is_partial(summary) else DONE


def import_command(name: str) -> Implementation:
    """Imports and returns the function that implements a command, whose libraries take seconds to import.

    An interrupt during the import exits at once, because an exception makes some libraries abort with a long report.
    """
    with handled_by(leave):
        return function_of(name)


def _say_error(error: Exception, debug: bool) -> None:
    """Prints an error as one line, with a traceback only under --debug."""
    if debug:
        for line in "".join(traceback.format_exception(error)).splitlines():
            say(line)
    known = error if isinstance(error, GwmError) else unwrap(error)
    if isinstance(known, GwmError):
        say(f"gwm: {known}", logging.ERROR)
    else:
        # Ray wraps a worker's error in its own, as the attribute `cause`.
        wrapped = (getattr(each, "cause", None) for each in causes_of(known))
        known = [known, *(each for each in wrapped if isinstance(each, Exception))][-1]
        hint = "" if debug else "; run again with --debug for the traceback"
        say(f"gwm: unexpected {type(known).__name__}: {first_line(known)}{hint}.", logging.ERROR)
