"""Keeps leftovers from delaying a worker's exit. Python would wait for them without a time limit."""

import atexit
import multiprocessing
import os
import sys
import threading
import time
from contextlib import suppress

from orbit_sdk.contract.stop_signals import ExitTimer
from orbit_sdk.worker.internals.python import before_joining_threads, run_atexit_handlers
from orbit_sdk.worker.session.lease_clock import elapsed

EXIT_SECONDS = 5.0
JOIN_SECONDS_MIN = 1.0  # Idle pools need a moment to end.


def abandon_leftovers(*, at: float, status: int) -> None:
    """Let the interpreter's exit wait for leftovers only until `at`, and then end the process with `status`."""
    exiting = threading.Event()
    joined = threading.Event()
    timer = ExitTimer(status)

    def abandon() -> None:
        exiting.wait()
        seconds_left = min(at - elapsed(), threading.TIMEOUT_MAX / 2)  # `at` may be infinite.
        time.sleep(max(JOIN_SECONDS_MIN, seconds_left))
        for child in multiprocessing.active_children():
            child.kill()
        if not joined.wait(JOIN_SECONDS_MIN):  # The thread that manages a process pool ends soon after its processes.
            timer.start(EXIT_SECONDS)
            run_atexit_handlers()  # They send buffered spans and error reports, and can block.
            flush_stdout()
            os._exit(status)

    threading.Thread(target=abandon, name="orbit-exit", daemon=True).start()
    before_joining_threads(exiting.set)
    atexit.register(joined.set)


def limit_exit_time(status: int = 1, *, after: float = 0.0) -> None:
    """Once the interpreter begins to exit, end the process with `status` in `after` + EXIT_SECONDS.

    Python joins the threads of every ThreadPoolExecutor first, and a stuck handler may be using one.
    """
    timer = ExitTimer(status, before_exit=flush_stdout)
    before_joining_threads(lambda: timer.start(after + EXIT_SECONDS))


def flush_stdout() -> None:
    with suppress(OSError, ValueError):
        sys.stdout.flush()
