"""Handles SIGTERM and SIGINT, which ask a program to shut down gracefully."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

_SIGNALS = (signal.SIGTERM, signal.SIGINT)
LOOK_SECONDS = 0.3  # how often a main thread polls for what `act` noted: another thread may have got the signal


@contextmanager
def stop_signals(act: Callable[[], None]) -> Iterator[None]:
    """Calls `act` for every SIGTERM and SIGINT while the `with` lasts; does nothing outside the main thread.

    `act` interrupts the main thread wherever it is, so it must take no lock: `Event.set()` would wait for ever for an
    `Event.wait()` that it has interrupted. A SIGINT that was ignored stays ignored: a shell script starts `command &`
    so, and a Ctrl-C that ends its foreground is not meant for its workers.
    """
    previous = {}
    if threading.current_thread() is threading.main_thread():
        for number in _SIGNALS:
            if signal.getsignal(number) is not signal.SIG_IGN:
                previous[number] = signal.signal(number, lambda *_: act())
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
