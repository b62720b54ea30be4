"""Rules that the contracts in .importlinter cannot say: parts of packages, and what pure modules may need."""

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.server import ROOT

# Decide on values that they are given: no rows, requests, sockets, clocks or threads.
PURE = (
    "tasks_app/states.py",
    "tasks_app/errors.py",
    "tasks_app/limits.py",
    "tasks_app/wire/strict_json.py",
    "tasks_app/rules/submission_request.py",
    "tasks_app/contract/retries.py",
    "tasks_app/contract/rulings.py",
    "workers_app/claiming/scheduler.py",
    "workers_app/claiming/pacing.py",
    "workers_app/claiming/waitlists.py",
    "workers_app/claiming/tier_shares.py",
    "workers_app/protocol",
    "lifecycle_app/node_protocol/messages.py",
    "lifecycle_app/node_protocol/session.py",
)
IMPURE = (
    "django.db",
    "django.http",
    "django.conf",
    "rest_framework",
    "channels",
    "daphne",
    "twisted",
    "asyncio",
    "threading",
    "socket",
    "time",
    "random",
    "secrets",
    "os",
)
# `TextChoices` of the one enum of states; nothing of the ORM behind it.
ALLOWED = {("tasks_app/states.py", "django.db.models")}


def python_files(*places: str) -> Iterator[Path]:
    for place in places:
        path = ROOT / place
        yield from sorted(path.rglob("*.py")) if path.is_dir() else [path]


def imported(path: Path) -> Iterator[str]:
    """Every name that a module imports, whole: `from a import b` is `a.b`."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            yield from (name.name for name in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module is not None:
            yield from (f"{node.module}.{name.name}" for name in node.names)


@pytest.mark.parametrize("path", [str(path.relative_to(ROOT)) for path in python_files(*PURE)])
def test_pure_modules_import_nothing_that_reads_or_writes_the_world(path):
    impure = tuple(f"{module}." for module in IMPURE)
    found = [name for name in imported(ROOT / path) if f"{name}.".startswith(impure)]

    assert [name for name in found if (path, name) not in ALLOWED] == []
