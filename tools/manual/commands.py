"""Writes the help of the management commands and of the `orbit` command line as Markdown."""

import argparse
import multiprocessing
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from typing import Any

import django
from django.conf import settings
from django.core.management import BaseCommand, get_commands, load_command_class
from typer.main import get_command

from orbit_sdk.cli import root
from tools.manual.markdown import table

SDK_APP = "orbit_sdk.contrib.django"
INTERNAL_COMMANDS = ("orbit_embedded",)


def server_commands() -> str:
    """The server's Django must be set up."""
    apps = {name: app for name, app in get_commands().items() if app != SDK_APP and name not in INTERNAL_COMMANDS}
    return "".join(_section(name, apps[name], name) for name in sorted(apps) if name.startswith("orbit"))


def project_commands() -> str:
    """The SDK's commands import its models, which the server does not install, so they load in another process."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(_load_project_commands).result()


def _load_project_commands() -> str:
    settings.configure(INSTALLED_APPS=[SDK_APP])
    django.setup()
    names = sorted(name for name, app in get_commands().items() if app == SDK_APP)
    return "".join(_section(f"manage.py {name}", SDK_APP, name) for name in names)


def _section(title: str, app: str, name: str) -> str:
    """Leaves out the options that every Django command has."""
    common = {action.dest for action in BaseCommand().create_parser("", "")._actions}
    parser = load_command_class(app, name).create_parser("", name)
    rows = list(_arguments(parser, common))
    return f"\n### {title}\n\n{parser.description}\n" + (table(["Argument", "Meaning"], rows) if rows else "")


def _arguments(parser: argparse.ArgumentParser, common: set[str], prefix: str = "") -> Iterator[list[str]]:
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for choice in action._choices_actions:
                yield [f"**`{choice.dest}`**", choice.help or ""]
                yield from _arguments(action.choices[choice.dest], common, f"{choice.dest} … ")
        elif action.dest not in common and action.help != argparse.SUPPRESS:
            required = " (required)" if action.required and action.option_strings else ""
            yield [f"`{prefix}{_usage(action)}`{required}", _meaning(action)]


def _meaning(action: argparse.Action) -> str:
    meaning = (action.help or "") % vars(action)
    if action.default and "default" not in meaning:
        meaning = f"{meaning} (default: `{action.default}`)".strip()
    return meaning.replace("*", "\\*")


def _usage(action: argparse.Action) -> str:
    if action.nargs == 0:
        return action.option_strings[0]
    value = action.metavar or "|".join(action.choices or ()) or action.dest.upper()
    return " ".join([*action.option_strings, str(value)])


def cli_commands() -> str:
    return "".join(_cli_sections("orbit", get_command(root.app)))


def _cli_sections(name: str, command: Any) -> Iterator[str]:
    rows = [_cli_row(parameter) for parameter in command.params if not parameter.hidden]
    yield f"\n### {name}\n\n{command.help}\n" + (table(["Argument", "Default", "Meaning"], rows) if rows else "")
    for word, subcommand in getattr(command, "commands", {}).items():
        if not subcommand.hidden:
            yield from _cli_sections(f"{name} {word}", subcommand)


def _cli_row(parameter: Any) -> list[str]:
    names = [name if name.startswith("-") else name.upper() for name in (*parameter.opts, *parameter.secondary_opts)]
    default = "" if parameter.default is None or parameter.default is False else str(parameter.default)
    return [
        ", ".join(f"`{name}`" for name in names),
        "Required" if parameter.required else default,
        parameter.help or "",
    ]
