"""Handles SIGTERM and SIGINT, which ask a program to shut down gracefully.

One request often arrives twice: a terminal or a service manager signals every process, and a wrapper such as `uv run`
forwards its own copy. Signals within DUPLICATE_SECONDS of a request belong to that request.
"""

import atexit
import math
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from types import FrameType

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
SIGNAL_POLL_SECONDS = 0.3  # The main thread polls for signals, because the system may deliver one to another thread.
DUPLICATE_SECONDS = 2.0

_Handler = Callable[[int, FrameType | None], object] | int | None


@contextmanager
def stop_signals(callback: Callable[[], None] = lambda: None) -> Iterator[list[int]]:
    """Record each request to stop during the block, and call `callback`. Does nothing outside the main thread.

    Duplicates are ignored even after the block, because an idle program can leave it before they arrive.

    `callback` interrupts the main thread at any point, so it must take no lock: `Event.set()` would wait forever for an
    `Event.wait()` that it has interrupted. A SIGINT that was ignored stays ignored: a shell script ignores it for
    `command &`, so that Ctrl-C stops only the foreground command.
    """
    requests = _Requests(callback)
    previous = {}
    if threading.current_thread() is threading.main_thread():
        for number in STOP_SIGNALS:
            if signal.getsignal(number) is not signal.SIG_IGN:
                previous[number] = signal.signal(number, requests)
    try:
        yield requests.received
    finally:
        for number, handler in previous.items():
            _restore(number, handler, requests.duplicates_until)


@contextmanager
def exit_on_stop_signal() -> Iterator[None]:
    """Unwind the block on a request to stop, with the exit status that a shell reports for the signal."""

    def leave() -> None:
        raise SystemExit(128 + received[-1])

    with stop_signals(leave) as received:
        yield


def request_stop() -> None:
    """Stop this program as SIGTERM does, unless it is already stopping. Safe to call from any thread."""
    handler = signal.getsignal(signal.SIGTERM)
    is_stopping = isinstance(handler, _DeferredHandler) or (isinstance(handler, _Requests) and handler.received)
    if not is_stopping:
        os.kill(os.getpid(), signal.SIGTERM)


@dataclass
class _Requests:
    """The signal handler of one `stop_signals` block."""

    callback: Callable[[], None]
    received: list[int] = field(default_factory=list)
    duplicates_until: float = -math.inf

    def __call__(self, number: int, frame: FrameType | None) -> None:
        now = time.monotonic()
        if now >= self.duplicates_until:
            self.duplicates_until = now + DUPLICATE_SECONDS
            self.received.append(number)
            self.callback()


@dataclass(frozen=True)
class _DeferredHandler:
    """Ignores signals before `until`, and gives way to `handler` afterwards."""

    handler: _Handler
    until: float

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if time.monotonic() >= self.until:
            signal.signal(number, self.handler)
            signal.raise_signal(number)


def _restore(number: int, handler: _Handler, duplicates_until: float) -> None:
    current = signal.getsignal(number)
    if isinstance(current, _DeferredHandler):  # An inner block received the request.
        duplicates_until = max(duplicates_until, current.until)
    expects_duplicates = time.monotonic() < duplicates_until
    signal.signal(number, _DeferredHandler(handler, duplicates_until) if expects_duplicates else handler)


@atexit.register
def _ignore_duplicates_at_exit() -> None:
    """Python removes its handlers before it unloads modules. A duplicate would then replace the exit status."""
    for number in STOP_SIGNALS:
        handler = signal.getsignal(number)
        if isinstance(handler, _DeferredHandler) and time.monotonic() < handler.until:
            signal.signal(number, signal.SIG_IGN)
