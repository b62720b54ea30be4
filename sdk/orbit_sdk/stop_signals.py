"""Handles SIGTERM and SIGINT, which ask a program to shut down gracefully."""

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
LOOK_SECONDS = 0.3  # how often a main thread polls for received signals: another thread may have got the signal


@contextmanager
def stop_signals(act: Callable[[], None] = lambda: None) -> Iterator[list[int]]:
    """Lists every SIGTERM and SIGINT while the `with` lasts, and calls `act`; does nothing outside the main thread.

    `act` interrupts the main thread wherever it is, so it must take no lock: `Event.set()` would wait for ever for an
    `Event.wait()` that it has interrupted. A SIGINT that was ignored stays ignored: a shell script starts `command &`
    so, and a Ctrl-C that ends its foreground is not meant for its workers.
    """
    received: list[int] = []

    def on_signal(number: int, frame: object) -> None:
        received.append(number)
        act()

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
