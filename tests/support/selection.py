"""Which tests `make test` leaves to `make test-all`."""

import pytest

from tests.support.engine import SQLITE

# Tests that `make test` runs on a database server. It runs the other database tests on SQLite, which is faster.
ON_A_SERVER = frozenset({"processes", "one_engine", "mariadb_only", "browser", "main_job"})


def mark_extended(items: list[pytest.Item], engine: str) -> None:
    """Marks slow tests, repeats on a second engine, and on a database server all cases of a test but the first."""
    seen: set[tuple[str, bool]] = set()
    for item in items:
        markers = {marker.name for marker in item.iter_markers()}
        if "serial" in markers or ("slow" in markers and "smoke" not in markers):
            is_extended = True
        elif engine == SQLITE:
            is_extended = "processes" in markers and "sqlite_only" not in markers
        elif markers & ON_A_SERVER:
            # A case that runs in memory does not stand in for one with a real node.
            test = (item.nodeid.partition("[")[0], "processes" in markers)
            is_extended = test in seen
            seen.add(test)
        else:
            is_extended = True
        if is_extended:
            item.add_marker("extended")
