"""A timed wait in the main thread ends although a signal's handler returns only after the deadline.

`queue.SimpleQueue.get()` would then wait forever. On a busy machine, any handler can take that long.
"""

import signal
import threading
import time
from contextlib import contextmanager
from unittest.mock import Mock

from orbit_sdk.contrib.celery.worker import main_thread
from orbit_sdk.worker.running import processes

WAIT_SECONDS = 0.3
RESCUE_SECONDS = 10.0


@contextmanager
def slow_signal_during_wait(rescue):
    """Interrupt the block's wait. If the wait never ends, end it with `rescue`, and fail."""
    rescued = threading.Event()
    previous = signal.signal(signal.SIGUSR1, lambda number, frame: time.sleep(WAIT_SECONDS))
    timers = [
        threading.Timer(WAIT_SECONDS / 3, signal.pthread_kill, [threading.get_ident(), signal.SIGUSR1]),
        threading.Timer(RESCUE_SECONDS, lambda: (rescued.set(), rescue())),
    ]
    for timer in timers:
        timer.start()
    try:
        yield
    finally:
        for timer in timers:
            timer.cancel()
            timer.join()
        signal.signal(signal.SIGUSR1, previous)
    assert not rescued.is_set()


def test_celery_worker_notices_that_it_has_stopped(monkeypatch, no_database):
    monkeypatch.setattr(main_thread, "SIGNAL_POLL_SECONDS", WAIT_SECONDS)
    calls, is_needed = main_thread.MainThread(), Mock(side_effect=[True, False])

    with slow_signal_during_wait(rescue=lambda: calls.call(list)):
        calls.serve(is_needed)

    assert is_needed.call_count == 2


def test_an_idle_child_releases_what_it_holds(monkeypatch):
    monkeypatch.setattr(processes, "IDLE_SECONDS", WAIT_SECONDS)
    routine = Mock(on_idle=Mock(side_effect=lambda: child._jobs.put(None)))
    child = processes._JobRunner(Mock(), Mock(), routine)

    with slow_signal_during_wait(rescue=lambda: child._jobs.put(None)):
        child._next_job()

    routine.on_idle.assert_called_once()
