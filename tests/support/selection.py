"""Decides on which engines a test runs, and whether `make test` or CI leaves it to `make test-all`."""

from collections.abc import Mapping, Set

import pytest

from tests.support.engine import MYSQL, POSTGRESQL, SQLITE

EVERY_ENGINE = {SQLITE, MYSQL, POSTGRESQL}
ONLY = {
    "mariadb_only": {MYSQL},
    "postgresql_only": {POSTGRESQL},
    "sqlite_only": {SQLITE},
    "server_only": {MYSQL, POSTGRESQL},
}
STARTING_PROCESSES = frozenset({"orbit_site", "fresh_site", "world_database", "start_node"})
OPENING_DATABASES = frozenset({"db", "transactional_db", "django_db_setup", "_django_db_helper"})
# Pages, requests, commands and the SDK. They leave their SQL to the domain, which is tested on every engine.
ABOVE_THE_DOMAIN = tuple(
    f"tests/{path}"
    for path in (
        *("lifecycle_app/api/", "lifecycle_app/test_admin.py", "orbit_project/", "sdk/"),
        *("tasks_app/admin/", "tasks_app/api/", "tasks_app/management/"),
        *("system/browser/", "system/outbox/", "system/sdk/", "system/test_large_cancels.py", "system/test_nul.py"),
    )
)
COMBINATIONS = "tests/system/combinations/test_combinations_model.py"
# CI runs these on each of their engines, even if they are slow.
IN_CI_ON_EACH_ENGINE = (
    "tests/system/faults/test_killed_worker.py::test_the_reserve_of_a_killed_worker_returns_to_the_queue",
    "tests/releases/test_upgrades.py::test_work_stored_by_a_release_is_finished_after_an_upgrade",
    "tests/sdk/contrib/django/relay/test_delegation.py::test_entries_are_marked_as_sent",
    *(f"{COMBINATIONS}::test_combined_features_keep_the_rules[{seed}]" for seed in (22, 32, 34)),
)
# It runs these on their main engine, unless they have the marker `beyond_ci`.
IN_CI = (
    *(f"tests/releases/test_{name}.py" for name in ("outbox_upgrade", "surface", "waiting_workflows")),
    *(f"tests/system/faults/test_{name}.py" for name in ("crash_points", "killed_worker", "step_crashes")),
    "tests/system/sdk/test_atomic_tasks.py",
    "tests/sdk/contrib/django/relay/test_delegation.py",
    "tests/system/test_packages.py::test_a_wheel",
    "tests/system/deploy/test_shipped_files.py",
)
# CI runs only the quick tests and the unit tests of these folders, because the rest would take it past 30 minutes.
COSTLY = tuple(
    f"tests/{path}"
    for path in (
        *("lifecycle_app/api/", "lifecycle_app/test_admin.py", "orbit_project/serving/", "sdk/contrib/"),
        *("system/outbox/", "system/sdk/", "tasks_app/admin/", "tasks_app/domain/controls/", "tasks_app/management/"),
    )
)
# The markers of every test. It is set only if pytest was given no paths.
WHOLE_SUITE = pytest.StashKey[dict[str, set[str]]]()


def mark(items: list[pytest.Item], engine: str) -> None:
    """Adds the markers by which `tools.suite` selects tests, and skips those that cannot run on this engine."""
    tests = {}
    for item in items:
        markers = tests[item.nodeid] = _mark_requirements(item)
        _skip_if_unsupported(item, markers, engine)
        if engine not in engines_of(item.nodeid, markers):
            item.add_marker("other_engine")
        elif not is_quick(item.nodeid, markers, engine):
            item.add_marker("extended")
            if not is_in_ci(item.nodeid, markers, engine):
                item.add_marker("beyond_ci")
    if items and items[0].config.args_source is pytest.Config.ArgsSource.TESTPATHS:
        items[0].config.stash[WHOLE_SUITE] = tests


def engines_of(test: str, markers: Set[str]) -> set[str]:
    """The engines on which the full suite runs a test. Tests without a database run once, with SQLite's."""
    for marker, engines in ONLY.items():
        if marker in markers:
            return engines
    if not markers & {"database", "processes", "browser"}:
        return {SQLITE}
    if markers & {"each_engine", "main_job"} or _is_of_domain(test, markers):
        return EVERY_ENGINE
    return {POSTGRESQL}


def is_quick(test: str, markers: Set[str], engine: str) -> bool:
    """Whether `make test` runs a test on this engine, which is one of the test's engines."""
    if markers & {"serial", "old_release"}:
        return False
    if "main_job" in markers and "slow" not in markers and _is_of_domain(test, markers):
        return True
    return "smoke" in markers and engine != MYSQL and engine == _main_engine(test, markers)


def is_in_ci(test: str, markers: Set[str], engine: str) -> bool:
    """Whether CI runs a test on this engine, which is one of the test's engines."""
    if is_quick(test, markers, engine):
        return True
    if markers & {"serial", "old_release", "browser", "beyond_ci"}:
        return False
    if ("main_job" in markers and "slow" not in markers) or test.startswith(IN_CI_ON_EACH_ENGINE):
        return True
    if engine != _main_engine(test, markers):
        return False
    if "main_job" in markers or test.startswith(IN_CI):
        return True
    is_unit_test = not markers & {"database", "processes"}
    return "slow" not in markers and (is_unit_test or not test.startswith(COSTLY))


def areas_without_quick_test(tests: Mapping[str, Set[str]]) -> list[str]:
    """The folders of which `make test` runs nothing, given each test's markers. A folder is a feature area."""
    areas = {test: test.partition("::")[0].rpartition("/")[0] for test in tests}
    covered = {
        areas[test]
        for test, markers in tests.items()
        if any(is_quick(test, markers, engine) for engine in engines_of(test, markers))
    }
    return sorted(set(areas.values()) - covered)


def _main_engine(test: str, markers: Set[str]) -> str:
    return next(engine for engine in (POSTGRESQL, MYSQL, SQLITE) if engine in engines_of(test, markers))


def _is_of_domain(test: str, markers: Set[str]) -> bool:
    return "processes" not in markers and not test.startswith(ABOVE_THE_DOMAIN)


def _mark_requirements(item: pytest.Item) -> set[str]:
    """Marks what the test's fixtures need, and returns the names of all its markers."""
    fixtures = getattr(item, "fixturenames", ())
    if not STARTING_PROCESSES.isdisjoint(fixtures):
        item.add_marker("processes")
    if not OPENING_DATABASES.isdisjoint(fixtures) or item.get_closest_marker("django_db") is not None:
        item.add_marker("database")
    markers = {marker.name for marker in item.iter_markers()}
    if "serial" in markers and not item.nodeid.startswith("tests/system/faults/"):
        raise pytest.UsageError(f"{item.nodeid}: serial tests must be in tests/system/faults")
    return markers


def _skip_if_unsupported(item: pytest.Item, markers: Set[str], engine: str) -> None:
    for name in ONLY.keys() & markers:
        reasons = item.get_closest_marker(name).args
        if not reasons:
            raise pytest.UsageError(f"{item.nodeid}: @pytest.mark.{name} needs a reason")
        if engine not in ONLY[name]:
            item.add_marker(pytest.mark.skip(reason=f"{name.replace('_', ' ')}: {reasons[0]}"))
