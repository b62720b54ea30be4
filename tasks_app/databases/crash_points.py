"""Crash points for tests. `point(name)` is called before and after every commit.

`point` does nothing unless ORBIT_TEST_FAULT_POINT is set to `name:mode:k` before this module is imported. On the k-th
call (counting from 1), the process is killed (`kill`), stops itself (`stop`), sleeps for 2 seconds (`sleep`) or raises
an exception (`raise`).
"""

import os
import signal
import threading
import time

_SLEEP_SECONDS = 2.0


class FaultInjected(Exception):
    """Raised by an armed point in mode `raise`."""


class _Armed:
    def __init__(self, text: str) -> None:
        self._name, self._mode, count = text.split(":")
        self._left = int(count)
        self._lock = threading.Lock()

    def __call__(self, name: str) -> None:
        if name != self._name:
            return
        with self._lock:
            self._left -= 1
            hit = self._left == 0
        if not hit:
            return
        if self._mode == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        elif self._mode == "stop":
            # A signal sent to the process could reach another thread first, while this one continues to its COMMIT.
            signal.pthread_kill(threading.get_ident(), signal.SIGSTOP)
        elif self._mode == "sleep":
            time.sleep(_SLEEP_SECONDS)
        else:
            raise FaultInjected(name)


def _noop(name: str) -> None:
    """Does nothing. Used when no crash point is armed."""


_spec = os.environ.get("ORBIT_TEST_FAULT_POINT")
point = _Armed(_spec) if _spec else _noop
