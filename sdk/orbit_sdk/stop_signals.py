"""Handles SIGTERM and SIGINT, which ask a program to shut down gracefully."""

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
SIGNAL_POLL_SECONDS = 0.3  # The main thread polls for signals, because the system may deliver one to another thread.


@contextmanager
def stop_signals(callback: Callable[[], None] = lambda: None) -> Iterator[list[int]]:
    """Record each SIGTERM and SIGINT during the block, and call `callback`. Does nothing outside the main thread.

    `callback` interrupts the main thread at any point, so it must take no lock: `Event.set()` would wait forever for an
    `Event.wait()` that it has interrupted. A SIGINT that was ignored stays ignored: a shell script ignores it for
    `command &`, so that Ctrl-C stops only the foreground command.
    """
    received: list[int] = []

    def on_signal(number: int, frame: object) -> None:
        received.append(number)
        callback()

    previous = {}
    if threading.current_thread() is threading.main_thread():
        for number in STOP_SIGNALS:
            if signal.getsignal(number) is not signal.SIG_IGN:
                previous[number] = signal.signal(number, on_signal)
    try:
        yield received
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
