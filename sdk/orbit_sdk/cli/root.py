"""The command `orbit` itself: global options, and exit codes for errors."""

import os
import sys
from collections.abc import Sequence
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from orbit_sdk.cli.commands import dead_letters, plans, queues, sequences, setup, submitting, tasks, worker, workers
from orbit_sdk.cli.invocation import ExitCode, invocation, print_json
from orbit_sdk.cli.options import checked_duration
from orbit_sdk.cli.project import Project
from orbit_sdk.contract.version import VERSION
from orbit_sdk.encoding.safe_text import escape_line, escape_text
from orbit_sdk.errors import ApiError, ConfigError, InvalidRequest, OrbitError, WaitTimeout, _Refusal

HELP = """The Orbit command-line client.

{connection} A larger priority is more urgent.
--json, before or after the command, prints the raw API data.
Exit codes: 0 success, 1 rejected, 2 usage error, 3 unknown outcome.
"""

# Typer does not export UsageError, and its module depends on Typer's version.
_UsageError: Any = typer.BadParameter.__base__


class _RootGroup(TyperGroup):
    """Escapes usage errors before Typer prints them, because they quote arguments and the contents of files."""

    def invoke(self, ctx: Any) -> Any:
        try:
            return super().invoke(ctx)
        except _UsageError as error:
            error.message = escape_text(error.message)
            raise


def _version(value: bool) -> None:
    if value:
        typer.echo(f"orbit-sdk {VERSION}")
        raise typer.Exit


def root(
    context: typer.Context,
    json: Annotated[bool, typer.Option("--json", help="Print JSON. Can go before or after the command.")] = False,
    timeout: Annotated[
        float, typer.Option(min=0.1, callback=checked_duration, metavar="SECONDS", help="Timeout for each request.")
    ] = 30.0,
    version: Annotated[
        bool, typer.Option("--version", is_eager=True, callback=_version, help="Print the version.")
    ] = False,
) -> None:
    invocation.start(json=json, timeout=timeout, project=context.obj)


def _create_app(connection: str, *, add_completion: bool) -> typer.Typer:
    app = typer.Typer(
        cls=_RootGroup,
        help=HELP.format(connection=connection),
        add_completion=add_completion,
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,
    )
    app.callback()(root)
    app.command()(submitting.call)
    app.command()(submitting.submit)
    app.command()(submitting.batch)
    app.add_typer(tasks.app, name="task")
    app.add_typer(dead_letters.app, name="dlq")
    app.add_typer(sequences.app, name="sequence")
    app.command()(queues.status)
    app.add_typer(queues.app, name="queue")
    app.add_typer(plans.app, name="plan")
    app.command()(worker.worker)
    app.add_typer(workers.app, name="workers")
    app.command()(setup.env)
    app.command()(setup.doctor)
    return app


app = _create_app("Set ORBIT_URL and ORBIT_CREDENTIALS_FILE (or ORBIT_TOKEN).", add_completion=True)


def run(arguments: Sequence[str], project: Project | None = None) -> int:
    try:
        _check_encoding(arguments)
        if project is None:
            app(args=_with_json_first(arguments), prog_name="orbit")
        else:
            connection = "It uses the project's server. --backend ALIAS selects another alias in TASKS."
            in_project = _create_app(connection, add_completion=False)
            in_project(args=_with_json_first(arguments), prog_name=project.program, obj=project)
    except SystemExit as ended:
        # Typer always ends with SystemExit. As in Python itself, None means 0 and a message means 1.
        return ended.code if isinstance(ended.code, int) else int(ended.code is not None)
    except OrbitError as error:
        _print_error(error)
        if isinstance(error, ConfigError | InvalidRequest):
            return ExitCode.USAGE
        return ExitCode.UNKNOWN if error.outcome_unknown or isinstance(error, WaitTimeout) else ExitCode.REFUSED
    except KeyboardInterrupt:
        print(file=sys.stderr)
        return 128 + 2  # as a shell reports SIGINT
    return ExitCode.OK


def _check_encoding(arguments: Sequence[str]) -> None:
    """Refuse arguments with bytes that Python could not decode. Only a file name may contain them."""
    # This check runs before the options are parsed, but its error must already respect --json.
    invocation.json = _with_json_first(arguments)[:1] == ["--json"]
    for position, argument in enumerate(arguments, 1):
        is_undecodable = any("\ud800" <= character <= "\udfff" for character in argument)
        if is_undecodable and not os.path.exists(argument.removeprefix("--file=")):
            raise ConfigError(f"argument {position} is not valid {sys.getfilesystemencoding().upper()} text")


def _with_json_first(arguments: Sequence[str]) -> list[str]:
    """Move `--json` to the front. It is an option of the root command, but may be written anywhere before a `--`."""
    end = arguments.index("--") if "--" in arguments else len(arguments)
    before = [argument for argument in arguments[:end] if argument != "--json"]
    flag = ["--json"] if len(before) < end else []
    return [*flag, *before, *arguments[end:]]


def _print_error(error: OrbitError) -> None:
    if not invocation.json:
        details = error.details if isinstance(error, _Refusal) and len(error.details) > 1 else ()
        lines = [f"orbit: {error}", *(f"  {detail.get('field')}: {detail.get('reason')}" for detail in details)]
        print("\n".join(map(escape_line, lines)), file=sys.stderr)
        return
    message = str(error).encode(errors="backslashreplace").decode()  # a file name need not be UTF-8
    body: dict[str, Any] = {"code": type(error).__name__, "message": message}
    if isinstance(error, _Refusal):
        body = {"code": error.code, "message": error.message, "details": list(error.details)}
        if error.retry_after_ms is not None:
            body["retry_after_ms"] = error.retry_after_ms
    if isinstance(error, ApiError):
        body["status"] = error.status
    print_json({"error": {**body, "outcome_unknown": error.outcome_unknown}}, sys.stderr)
