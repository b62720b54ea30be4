"""Which tests run on PostgreSQL, and which tests `make test` leaves to `make test-all`."""

from pathlib import Path

import pytest

from tests.support.engine import POSTGRESQL, SQLITE

# Tests that `make test` runs on a database server. It runs the other database tests on SQLite, which is faster.
ON_A_SERVER = frozenset({"processes", "one_engine", "mariadb_only", "server_only", "browser", "main_job"})
TESTS = Path(__file__).parents[1]
SERVER_PACKAGES = frozenset({"admin", "lifecycle_app", "orbit_project", "tasks_app", "workers_app"})


def mark_on_postgresql(items: list[pytest.Item]) -> None:
    """Marks the tests that ask for PostgreSQL, and the server's database tests that start no node.

    Pages, requests and commands run only their first case, because the others rarely send different SQL.
    """
    seen: set[str] = set()
    for item in items:
        markers = {marker.name for marker in item.iter_markers()}
        test = item.nodeid.partition("[")[0]
        if markers & {"mariadb_only", "sqlite_only", "browser", "serial"}:
            is_chosen = "postgresql_only" in markers
        elif markers & {"postgresql_only", "server_only"} or markers >= {"main_job", "database"}:
            is_chosen = True
        else:
            is_of_server = any(item.path.is_relative_to(TESTS / name) for name in SERVER_PACKAGES)
            is_repeat = "one_engine" in markers and test in seen
            is_chosen = is_of_server and "database" in markers and "processes" not in markers and not is_repeat
        if is_chosen:
            seen.add(test)
            item.add_marker("on_postgresql")


def mark_extended(items: list[pytest.Item], engine: str) -> None:
    """Marks slow tests, repeats on a second engine, and on a database server all cases of a test but the first."""
    quick = {"main_job", "postgresql_only"} if engine == POSTGRESQL else ON_A_SERVER
    seen: set[tuple[str, bool]] = set()
    for item in items:
        markers = {marker.name for marker in item.iter_markers()}
        if "serial" in markers or ("slow" in markers and "smoke" not in markers):
            is_extended = True
        elif engine == SQLITE:
            is_extended = "processes" in markers and "sqlite_only" not in markers
        elif markers & quick:
            # A case that runs in memory does not stand in for one with a real node.
            test = (item.nodeid.partition("[")[0], "processes" in markers)
            is_extended = test in seen
            seen.add(test)
        else:
            is_extended = True
        if is_extended:
            item.add_marker("extended")
