"""Parses arguments of management commands, and reports domain errors on the command line."""

import argparse
import contextlib
import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from django.core.management.base import CommandError
from django.db import OperationalError, ProgrammingError

from tasks_app.databases.transactions import CommitOutcomeUnknown, error_code
from tasks_app.errors import OrbitError
from tasks_app.limits import QUOTA_MAX, START_RATE_PER_MS_MAX, START_RATE_STARTS_MAX
from tasks_app.states import Action

NONE: Final = "none"
DEFAULT_ACTIONS: Final = tuple(
    action for action in Action.values if action.startswith(("tasks:", "queues:", "plans:", "operations:"))
)
WORKER_ACTIONS: Final = (Action.WORKERS_CONNECT.value, Action.WORKERS_CONSUME.value)
# How a missing table shows in an error: SQLite's text, MySQL's number and text, and PostgreSQL's SQLSTATE.
_NO_SUCH_TABLE: Final = ("no such table", "1146", "doesn't exist", "42P01")
_UNIT_MS: Final = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1000, "ms": 1}
_PERIOD: Final = re.compile(r"(?P<count>[0-9]{1,18})?(?P<unit>ms|[smhd])")


def limit(text: str) -> int:
    return _bounded_int(text, 0, QUOTA_MAX)


def limit_or_none(text: str) -> int | str:
    return NONE if _is_none(text) else limit(text)


def start_rate(text: str) -> tuple[int, int]:
    starts, slash, period = text.partition("/")
    if not slash:
        raise argparse.ArgumentTypeError("must be STARTS/PERIOD, such as 10/s or 10/1000")
    if with_unit := _PERIOD.fullmatch(period.strip()):
        period = str(int(with_unit["count"] or 1) * _UNIT_MS[with_unit["unit"]])
    return _bounded_int(starts, 1, START_RATE_STARTS_MAX), _bounded_int(period, 1, START_RATE_PER_MS_MAX)


def start_rate_or_none(text: str) -> tuple[int, int] | str:
    return NONE if _is_none(text) else start_rate(text)


def seconds(text: str) -> int:
    return _bounded_int(text, 1, QUOTA_MAX // 1_000_000)


def overlap_seconds(text: str) -> int:
    return _bounded_int(text, 0, QUOTA_MAX // 1_000_000)


def actions(text: str) -> tuple[str, ...]:
    names = tuple(text.lower().replace(",", " ").split())
    if not names:
        raise argparse.ArgumentTypeError("must name at least one action")
    if unknown := [name for name in names if name not in Action.values]:
        raise argparse.ArgumentTypeError(
            f"no such action: {', '.join(unknown)}; valid actions are {', '.join(Action.values)}"
        )
    return names


def policy(text: str) -> str:
    return text.strip().upper()


def path(text: str) -> Path:
    """Expands `~`, which a shell leaves alone in `--output=~/file`."""
    return Path(os.path.expanduser(text))


def given(options: dict[str, Any], names: Sequence[str], prefix: str = "") -> dict[str, Any]:
    return {name: options[prefix + name] for name in names if options[prefix + name] is not None}


def limits_given(options: dict[str, Any], names: Sequence[str]) -> dict[str, Any]:
    """Returns the given limits, with None for the word `none`, which removes a limit.

    In the parser, None means that the option was omitted.
    """
    limits = {name: None if value == NONE else value for name, value in given(options, names).items()}
    if not limits:
        raise CommandError("specify at least one of " + ", ".join("--" + name.replace("_", "-") for name in names))
    return limits


def _is_none(text: str) -> bool:
    return text.strip().lower() == NONE


def _bounded_int(text: str, lowest: int, highest: int) -> int:
    text = text.strip()
    if not (text.isascii() and text.isdigit()) or not lowest <= int(text) <= highest:
        raise argparse.ArgumentTypeError(f"must be a whole number from {lowest} to {highest}, not {text!r}")
    return int(text)


@contextlib.contextmanager
def as_command_errors() -> Iterator[None]:
    try:
        yield
    except OrbitError as error:
        raise CommandError(error.message) from error
    except CommitOutcomeUnknown as error:
        message = f"the database did not confirm the commit ({error}); run the command again to check the result"
        raise CommandError(message) from error
    except (OperationalError, ProgrammingError) as error:
        if any(part in f"{error_code(error)} {error}" for part in _NO_SUCH_TABLE):
            raise CommandError(
                f"the database schema is missing or out of date ({error}); run the server's manage.py migrate"
                " (in a Django project, manage.py orbit_server migrate)"
            ) from error
        raise CommandError(f"the database cannot be used: {error}") from error
