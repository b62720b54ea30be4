"""Handles the signals that ask a program to shut down gracefully, and ends one whose exit takes too long.

One request often arrives twice: a terminal or a service manager signals every process, and a wrapper such as `uv run`
forwards its own copy. Signals within DUPLICATE_SECONDS of a request belong to that request.
"""

import asyncio
import atexit
import math
import os
import queue
import signal
import socket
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
    """Yield a list of the requests to stop, and call `callback` for each. Does nothing outside the main thread.

    Duplicates are ignored even after the block, because an idle program can leave it before they arrive. `callback`
    interrupts the main thread at any point, so it must take no lock, not even that of `Event.set()`.
    """
    requests = _Requests(callback)
    previous = handle_stop_signals(requests) if threading.current_thread() is threading.main_thread() else {}
    try:
        yield requests.received
    finally:
        for number, handler in previous.items():
            _restore(number, handler, requests.duplicates.until)


@contextmanager
def exit_on_stop_signal() -> Iterator[None]:
    """Unwind the block on a request to stop, with the exit status that a shell reports for the signal."""

    def leave() -> None:
        raise SystemExit(128 + received[-1])

    with stop_signals(leave) as received:
        yield


def on_stop_signal(loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
    """Run `callback` in the event loop, once for each request.

    `loop.add_signal_handler` would lose its effect when the loop closes, and a late duplicate would then kill the
    process. So this installs an ordinary signal handler.
    """

    def pass_to_loop() -> None:
        if loop.is_closed():
            _pass_on(requests.received[-1], signal.SIG_DFL)
        else:
            loop.call_soon_threadsafe(callback)

    requests = _Requests(pass_to_loop)
    _wake_on_signals(loop)
    for number in handle_stop_signals(requests):
        signal.siginterrupt(number, False)  # A database driver may not retry an interrupted system call.


def handle_stop_signals(handler: _Handler) -> dict[int, _Handler]:
    """Install the handler, and return the previous one of each signal for which it was installed."""
    # An ignored signal stays ignored, so that Ctrl-C does not reach a shell script's `command &`.
    numbers = [number for number in STOP_SIGNALS if signal.getsignal(number) is not signal.SIG_IGN]
    return {number: signal.signal(number, handler) for number in numbers}


def request_stop() -> None:
    """Stop this program as SIGTERM does, unless it is already stopping. Safe to call from any thread."""
    handler = signal.getsignal(signal.SIGTERM)
    is_stopping = isinstance(handler, _DeferredHandler) or (isinstance(handler, _Requests) and handler.received)
    if not is_stopping:
        os.kill(os.getpid(), signal.SIGTERM)


@dataclass
class DuplicateFilter:
    until: float = -math.inf  # Signals before this monotonic time are duplicates.

    def admit(self) -> bool:
        """Return whether a signal is a new request."""
        now = time.monotonic()
        if now < self.until:
            return False
        self.until = now + DUPLICATE_SECONDS
        return True


@dataclass
class _Requests:
    """A signal handler that records each new request in `received`, and calls `callback` for it."""

    callback: Callable[[], None]
    received: list[int] = field(default_factory=list)
    duplicates: DuplicateFilter = field(default_factory=DuplicateFilter)

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if self.duplicates.admit():
            self.received.append(number)
            self.callback()


@dataclass(frozen=True)
class _DeferredHandler:
    """Ignores duplicates after a block has ended, and then gives way to the previous `handler`."""

    handler: _Handler
    until: float

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if time.monotonic() >= self.until:
            _pass_on(number, self.handler)


def _pass_on(number: int, handler: _Handler) -> None:
    signal.signal(number, handler)
    signal.raise_signal(number)


def _restore(number: int, handler: _Handler, duplicates_until: float) -> None:
    current = signal.getsignal(number)
    if isinstance(current, _DeferredHandler):  # An inner block received the request.
        duplicates_until = max(duplicates_until, current.until)
    expects_duplicates = time.monotonic() < duplicates_until
    signal.signal(number, _DeferredHandler(handler, duplicates_until) if expects_duplicates else handler)


def _wake_on_signals(loop: asyncio.AbstractEventLoop) -> None:
    """Make every signal wake the event loop.

    Handlers run in the main thread, which would otherwise sleep through a signal that another thread receives.
    """
    reader, writer = socket.socketpair()
    for end in (reader, writer):
        end.setblocking(False)
        atexit.register(end.close)
    loop.add_reader(reader, reader.recv, 4096)
    signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)
    atexit.register(signal.set_wakeup_fd, -1)


@atexit.register
def _ignore_duplicates_at_exit() -> None:
    """Ignore the signals for good if a duplicate may still arrive.

    Python removes its handlers before it unloads modules. A duplicate would then replace the exit status.
    """
    for number in STOP_SIGNALS:
        match signal.getsignal(number):
            case _DeferredHandler(until=until) | _Requests(duplicates=DuplicateFilter(until=until)):
                if time.monotonic() < until:
                    signal.signal(number, signal.SIG_IGN)


class ExitTimer:
    """Forces an exit after a countdown. Create it early, because an exiting interpreter starts no threads."""

    def __init__(self, status: int, *, before_exit: Callable[[], None] = lambda: None) -> None:
        self._status = status
        self._before_exit = before_exit
        self._seconds: queue.SimpleQueue[float] = queue.SimpleQueue()
        threading.Thread(target=self._run, name="orbit-exit", daemon=True).start()

    def start(self, seconds: float) -> None:
        """Only the first call has an effect."""
        self._seconds.put(seconds)

    def _run(self) -> None:
        time.sleep(self._seconds.get())
        self._before_exit()
        os._exit(self._status)
