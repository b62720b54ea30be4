"""Who waits for the upstream, and who is told at once that it is too slow."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from lifecycle_app.upstream import UpstreamLimiter
from tasks_app.errors import Unavailable

LONG_SECONDS = 60.0


def test_a_quick_upstream_is_waited_for():
    limiter = UpstreamLimiter(1, slow_seconds=LONG_SECONDS, wait_seconds_max=LONG_SECONDS)
    order: list[str] = []

    def second() -> None:
        coming.set()
        with limiter.slot():
            order.append("second")

    coming = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        with limiter.slot():
            waiting = pool.submit(second)
            assert coming.wait(10)
            order.append("first")
        waiting.result(timeout=LONG_SECONDS)
    assert order == ["first", "second"]


def test_nobody_waits_for_a_slow_one():
    """A thread that waits is lost to every other request, as much as one that calls."""
    limiter = UpstreamLimiter(2, slow_seconds=0, wait_seconds_max=LONG_SECONDS)
    with limiter.slot(), limiter.slot():
        for _ in range(3):
            with pytest.raises(Unavailable), limiter.slot():
                pass
    with limiter.slot(), limiter.slot():  # what was refused holds no place
        pass


def test_the_wait_has_an_end_however_quick_the_others_are():
    limiter = UpstreamLimiter(1, slow_seconds=LONG_SECONDS, wait_seconds_max=0)
    with limiter.slot(), pytest.raises(Unavailable), limiter.slot():
        pass


def test_a_call_that_fails_gives_its_place_back():
    limiter = UpstreamLimiter(1, slow_seconds=0)
    for _ in range(2):
        with pytest.raises(ZeroDivisionError), limiter.slot():
            raise ZeroDivisionError
