"""Finds server code that tests for a database engine outside that engine's package. Part of `make check`."""

import ast
import sys
from collections.abc import Iterator
from fnmatch import fnmatch
from pathlib import Path

from tools.steps import ROOT

PACKAGES = ("orbit_project", "tasks_app", "workers_app", "lifecycle_app")
ENGINES = ("mysql", "postgresql", "sqlite")
EXEMPT = (
    *(f"tasks_app/databases/{engine}/*" for engine in ENGINES),
    "*/migrations/*",
    "orbit_project/config/*",  # chooses the engine
    # These run on a project's own database.
    "orbit_project/serving/outboxes.py",
    "tasks_app/contract/*",
)


def main() -> int:
    found = list(branches(ROOT))
    for place in found:
        print(f"{place}: depends on the name of a database engine")
    return 1 if found else 0


def branches(root: Path) -> Iterator[str]:
    """Yields `file:line` for each string that is an engine's name, which any test for an engine needs."""
    for path in sorted(path for package in PACKAGES for path in (root / package).rglob("*.py")):
        name = path.relative_to(root).as_posix()
        if not any(fnmatch(name, pattern) for pattern in EXEMPT):
            for node in ast.walk(ast.parse(path.read_bytes())):
                if isinstance(node, ast.Constant) and node.value in ENGINES:
                    yield f"{name}:{node.lineno}"


if __name__ == "__main__":
    sys.exit(main())
