"""The entry point of the command `orbit`, which needs the package's optional dependencies `cli`.

An *invocation* is one run of the command line, with its client and its output. Its *project* is the Django project if
the command runs as `manage.py orbit_cli`, and otherwise None. An *open step* has started and has no recorded result.
"""

import io
import sys
from collections.abc import Sequence

from orbit_sdk.cli.project import Project


def main() -> None:
    sys.exit(run_command(sys.argv[1:]))


def run_command(arguments: Sequence[str], project: Project | None = None) -> int:
    try:
        from orbit_sdk.cli.root import run
    except ModuleNotFoundError as error:
        if error.name not in ("typer", "rich"):
            raise
        print("orbit: this command requires the `cli` extra: pip install typer rich", file=sys.stderr)
        return 2
    if isinstance(sys.stdout, io.TextIOWrapper):
        # A legacy encoding lacks most characters. Print those as escapes, instead of failing.
        sys.stdout.reconfigure(errors="backslashreplace")
    return run(arguments, project)
