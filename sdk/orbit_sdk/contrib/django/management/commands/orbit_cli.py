"""`manage.py orbit_cli COMMAND …`: runs the `orbit` command line with the project's server and credential."""

import shlex
import sys
from argparse import REMAINDER, ArgumentParser
from contextlib import redirect_stderr, redirect_stdout
from functools import partial
from typing import Any

from django.core.management.base import BaseCommand

from orbit_sdk.cli import run_command
from orbit_sdk.cli.project import PROJECT_PROGRAM, Project
from orbit_sdk.contrib.django.server.project_credentials import project_credentials
from orbit_sdk.contrib.django.sharing.destinations import main_backend, orbit_backends
from orbit_sdk.credentials import Credentials, register_project
from orbit_sdk.errors import ConfigError
from orbit_sdk.worker.internals.django import command_line


class Command(BaseCommand):
    help = "Run a command of the `orbit` command line on the project's server. `orbit_cli --help` lists the commands."
    requires_system_checks: list[str] = []  # An error elsewhere in the project must not lock an operator out.

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--backend", help="backend alias in TASKS")
        parser.add_argument("args", nargs=REMAINDER, metavar="COMMAND ...", help="the arguments of `orbit`")

    def run_from_argv(self, argv: list[str]) -> None:
        """Leave all other options to `orbit`. Django's parser would answer `--help` itself, and refuse `--json`."""
        parser = ArgumentParser(prog=PROJECT_PROGRAM, add_help=False, allow_abbrev=False)
        for option in ("--backend", "--settings", "--pythonpath"):  # Django has already applied the last two.
            parser.add_argument(option)
        end = argv.index("--") if "--" in argv else len(argv)
        own, arguments = parser.parse_known_args(argv[2:end])
        self.handle(*arguments, *argv[end:], backend=own.backend)

    def handle(self, *args: str, backend: str | None, **options: Any) -> None:
        project = Project(
            program=PROJECT_PROGRAM if backend is None else f"{PROJECT_PROGRAM} --backend {shlex.quote(backend)}",
            credentials=partial(_credentials, backend),
            command_line=command_line,
        )
        stdout, stderr = options.get("stdout") or sys.stdout, options.get("stderr") or sys.stderr
        previous = register_project(project.credentials)  # for the App or Worker that a command imports
        try:
            with redirect_stdout(stdout), redirect_stderr(stderr):
                status = run_command(args, project)
        finally:
            register_project(previous)
        if status:
            sys.exit(status)


def _credentials(alias: str | None) -> Credentials:
    backend = main_backend() if alias is None else orbit_backends().get(alias)
    if backend is None and alias is not None:
        raise ConfigError(f"--backend: TASKS has no OrbitBackend with the alias {alias!r}")
    return project_credentials({} if backend is None else backend.options)
