"""A pytest plugin that records the CPU time of each test file, for the suite's summary.

The time includes the processes that the tests start, but not the shared database server.
"""

from collections.abc import Generator
from contextlib import suppress

import psutil
import pytest

_AT_START_OF_FILE = pytest.StashKey[float]()


def pytest_collection_finish(session: pytest.Session) -> None:
    session.stash[_AT_START_OF_FILE] = _cpu_seconds()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None]:
    try:
        return (yield)
    finally:
        if nextitem is None or nextitem.path != item.path:
            stash, now = item.session.stash, _cpu_seconds()
            # The total falls if a process outlives its parent.
            item.user_properties.append(("cpu_seconds", max(0, now - stash[_AT_START_OF_FILE])))
            stash[_AT_START_OF_FILE] = now


def _cpu_seconds() -> float:
    """Return the CPU time of this process and its descendants, including those that have ended."""
    total = 0.0
    for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
        with suppress(psutil.NoSuchProcess, psutil.AccessDenied):  # Its parent gets its time when it ends.
            times = process.cpu_times()
            total += times.user + times.system + times.children_user + times.children_system
    return total
