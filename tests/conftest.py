"""The hooks and fixtures that apply to every test."""

import gc
import signal
from collections.abc import Generator

import hypothesis
import pytest
from django.urls import clear_script_prefix
from django.utils import timezone, translation

from tests.support import engine, selection
from tests.support.python import HAS_MYSQL_DRIVER

# A machine that is busy with other tests makes no property false.
hypothesis.settings.register_profile("orbit", deadline=None)
hypothesis.settings.load_profile("orbit")

# A shell script starts `command &` with SIGINT ignored, and every process under test would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

gc.set_threshold(20_000)

pytest_plugins = ["tests.support.fixtures", "tests.support.cpu_time"]


def pytest_report_header() -> str:
    where = "a file of its own" if engine.chosen_engine() == engine.SQLITE else str(engine.database_server())
    return f"orbit: engine {engine.chosen_engine()} ({where})"


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """The extra `dev` has no MySQL driver, and one module that fails to import would stop the whole run."""
    report = yield
    if not HAS_MYSQL_DRIVER and report.failed and "No module named 'MySQLdb'" in report.longreprtext:
        report.outcome, report.longrepr = "skipped", (report.nodeid, 1, "needs the extra `mysql`")
    return report


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    slow = {item.path for item in items if item.get_closest_marker("slow")}
    items.sort(key=lambda item: item.path not in slow)  # first, so that no process is left alone with them at the end
    selection.mark(items, engine.chosen_engine())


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
