"""Keeps the threads, pools and processes that tasks have left running from delaying a command's exit."""

import atexit
import multiprocessing
import os
import sys
import threading
import time
from contextlib import suppress

from orbit_sdk.worker.session.lease_clock import elapsed
from orbit_sdk.worker.stuck import EXIT_SECONDS

JOIN_SECONDS_MIN = 1.0  # Idle pools need a moment to end.


def abandon_leftovers(*, at: float, status: int) -> None:
    """When the interpreter exits, let it wait for them only until `at`, a value of `elapsed`."""
    exiting, joined, overdue = threading.Event(), threading.Event(), threading.Event()

    def end() -> None:
        exiting.wait()
        time.sleep(max(JOIN_SECONDS_MIN, min(at - elapsed(), threading.TIMEOUT_MAX / 2)))
        for child in multiprocessing.active_children():
            child.kill()
        if not joined.wait(JOIN_SECONDS_MIN):  # The thread of a process pool ends with its processes.
            overdue.set()
            time.sleep(EXIT_SECONDS)
            os._exit(status)

    def exit_in_order() -> None:
        overdue.wait()
        atexit._run_exitfuncs()  # They send buffered spans and error reports, and can block.
        with suppress(OSError, ValueError):  # Standard output may be closed.
            sys.stdout.flush()
        os._exit(status)

    for target in (end, exit_in_order):  # No thread can be started during the exit.
        threading.Thread(target=target, name="orbit-exit", daemon=True).start()
    # Python calls the first before it joins threads, and the second afterwards.
    threading._register_atexit(exiting.set)  # type: ignore[attr-defined]
    atexit.register(joined.set)
