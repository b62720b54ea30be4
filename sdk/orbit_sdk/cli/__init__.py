"""The command `orbit` (extra `cli`)."""

import io
import sys


def main() -> None:
    """The console script."""
    try:
        from orbit_sdk.cli.root import run
    except ModuleNotFoundError as error:
        if error.name not in ("typer", "rich"):
            raise
        print("orbit: this command requires the `cli` extra: pip install typer rich", file=sys.stderr)
        sys.exit(2)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")  # a legacy encoding lacks most characters
    sys.exit(run(sys.argv[1:]))
