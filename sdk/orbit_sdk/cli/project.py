"""What differs when a Django project runs the command line, with `manage.py orbit_cli`."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from orbit_sdk.credentials import Credentials

PROJECT_PROGRAM = "python manage.py orbit_cli"


@dataclass(frozen=True)
class Project:
    program: str  # what a user types before a command, to reach the same server
    credentials: Callable[[], Credentials]
    command_line: Callable[[], Sequence[str]]  # returns the arguments with which a worker starts copies of itself
