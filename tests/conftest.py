"""Which tests run on which engine, and the fixtures that every test may use."""

import functools
import gc
import signal
from pathlib import Path

import hypothesis
import pytest
from django.urls import clear_script_prefix
from django.utils import timezone, translation

from tests.support import engine, selection

# A machine that is busy with other tests makes no property false.
hypothesis.settings.register_profile("orbit", deadline=None)
hypothesis.settings.load_profile("orbit")

# A shell script starts `command &` with SIGINT ignored, and every process under test would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

gc.set_threshold(20_000)

pytest_plugins = ["tests.support.fixtures"]

ONLY = {
    "mariadb_only": {engine.MYSQL},
    "postgresql_only": {engine.POSTGRESQL},
    "server_only": {engine.MYSQL, engine.POSTGRESQL},
    "sqlite_only": {engine.SQLITE},
}
# What a test stands on is marked here, so that `make test-fast` can choose by it.
STARTING_PROCESSES = frozenset({"orbit_site", "fresh_site", "world_database", "start_node"})
# These pass on what the domain says, which is tried on every engine.
EDGES = tuple(
    Path(__file__).parent / name
    for name in (
        *("admin", "lifecycle_app/api", "lifecycle_app/test_admin.py", "orbit_project", "sdk", "tasks_app/api"),
        "tasks_app/management",
    )
)
FAULTS = Path(__file__).parent / "faults"
OPENING_DATABASES = frozenset({"db", "transactional_db", "django_db_setup", "_django_db_helper"})


@functools.cache
def is_on_the_edge(path: Path) -> bool:
    return any(edge in (path, *path.parents) for edge in EDGES)


def pytest_report_header() -> str:
    where = "a file of its own" if engine.chosen_engine() == engine.SQLITE else str(engine.database_server())
    return f"orbit: engine {engine.chosen_engine()} ({where})"


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    slow = {item.path for item in items if item.get_closest_marker("slow")}
    items.sort(key=lambda item: item.path not in slow)  # first, so that no process is left alone with them at the end
    for item in items:
        fixtures = set(getattr(item, "fixturenames", ()))
        if STARTING_PROCESSES & fixtures:
            item.add_marker("processes")
        if OPENING_DATABASES & fixtures or item.get_closest_marker("django_db") is not None:
            item.add_marker("database")
        if item.get_closest_marker("serial") is not None and FAULTS not in item.path.parents:
            raise pytest.UsageError(f"{item.nodeid}: `make test` looks for serial tests in tests/faults alone")
        starts, opens = (item.get_closest_marker(name) is not None for name in ("processes", "database"))
        if (starts or (opens and is_on_the_edge(item.path))) and item.get_closest_marker("each_engine") is None:
            item.add_marker("one_engine")
        for marker, wanted in ONLY.items():
            found = item.get_closest_marker(marker)
            if found is None:
                continue
            if not found.args:
                raise pytest.UsageError(f"{item.nodeid}: @pytest.mark.{marker} needs its reason")
            if engine.chosen_engine() not in wanted:
                item.add_marker(pytest.mark.skip(reason=f"{marker.replace('_', ' ')}: {found.args[0]}"))
    selection.mark_on_postgresql(items)
    selection.mark_extended(items, engine.chosen_engine())


def pytest_collection_finish() -> None:
    gc.freeze()  # the collector need not walk all modules and tests again and again


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    engine.is_expected = any(item.get_closest_marker(name) for name in ("database", "processes"))


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown() -> None:
    """A request leaves its language, time zone and path prefix in the thread, where the next test would find them."""
    translation.deactivate()
    timezone.deactivate()
    clear_script_prefix()
