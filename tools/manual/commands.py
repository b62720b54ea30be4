"""A Sphinx extension that appends the help of every `orbit` command to the command line's reference."""

from collections.abc import Iterator
from typing import Any

from sphinx.application import Sphinx
from typer.main import get_command

from orbit_sdk.cli import root


def setup(app: Sphinx) -> None:
    app.connect("source-read", _append_commands)


def _append_commands(app: Sphinx, page: str, source: list[str]) -> None:
    if page == "reference/cli":
        source[0] += "\n## All commands\n\n" + "\n".join(_sections("orbit", get_command(root.app)))


def _sections(name: str, command: Any) -> Iterator[str]:
    rows = "".join(_row(parameter) for parameter in command.params if not parameter.hidden)
    table = f"| Argument | Default | Meaning |\n|---|---|---|\n{rows}" if rows else ""
    yield f"### {name}\n\n{command.help}\n\n{table}"
    for word, subcommand in getattr(command, "commands", {}).items():
        yield from _sections(f"{name} {word}", subcommand)


def _row(parameter: Any) -> str:
    names = [name if name.startswith("-") else name.upper() for name in (*parameter.opts, *parameter.secondary_opts)]
    default = "" if parameter.default is None or parameter.default is False else parameter.default
    return f"| `{', '.join(names)}` | {'Required' if parameter.required else default} | {parameter.help or ''} |\n"
