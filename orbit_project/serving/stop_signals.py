"""Handles SIGTERM and SIGINT, which request a graceful shutdown."""

import asyncio
import atexit
import math
import signal
import socket
from collections.abc import Callable
from types import FrameType
from typing import Final

# One request often arrives twice: a service manager signals every process, and a wrapper such as `uv run` or the
# supervisor forwards its own copy. The SDK has the same rule.
DUPLICATE_SECONDS: Final = 2.0
_STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)


def on_stop_signal(loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
    """Runs the callback in the event loop, once for each request, whichever thread receives the signal.

    A signal that the parent process ignored stays ignored. A shell script ignores SIGINT for `command &`, because a
    Ctrl-C for the foreground command should not stop its background servers.

    Duplicates are ignored even after the loop has closed, which would remove a handler of `add_signal_handler`.
    """
    duplicates_until = -math.inf

    def on_signal(number: int, frame: FrameType | None) -> None:
        nonlocal duplicates_until
        if loop.time() < duplicates_until:
            return
        if loop.is_closed():
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        else:
            duplicates_until = loop.time() + DUPLICATE_SECONDS
            loop.call_soon_threadsafe(callback)

    @atexit.register
    def ignore_duplicates() -> None:
        """Python removes its handlers before it unloads modules."""
        if loop.time() < duplicates_until:
            for number in _STOP_SIGNALS:
                signal.signal(number, signal.SIG_IGN)

    _wake_on_signals(loop)
    for number in _STOP_SIGNALS:
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, on_signal)
            signal.siginterrupt(number, False)  # A database driver may not retry an interrupted system call.


def _wake_on_signals(loop: asyncio.AbstractEventLoop) -> None:
    """Handlers run in the main thread, which would sleep through a signal that another thread receives."""
    reader, writer = socket.socketpair()
    for end in (reader, writer):
        end.setblocking(False)
        atexit.register(end.close)
    loop.add_reader(reader, reader.recv, 4096)
    signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)
    atexit.register(signal.set_wakeup_fd, -1)
