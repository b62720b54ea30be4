"""Handles SIGTERM and SIGINT, which request a graceful shutdown."""

import asyncio
import math
import signal
from collections.abc import Callable
from typing import Final

# One request often arrives twice: a service manager signals every process, and a wrapper such as `uv run` or the
# supervisor forwards its own copy. The SDK has the same rule.
DUPLICATE_SECONDS: Final = 2.0


def on_stop_signal(loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
    """Runs the callback in the event loop, once for each request, whichever thread receives the signal.

    A signal that the parent process ignored stays ignored. A shell script ignores SIGINT for `command &`, because a
    Ctrl-C for the foreground command should not stop its background servers.
    """
    duplicates_until = -math.inf

    def on_signal() -> None:
        nonlocal duplicates_until
        if loop.time() >= duplicates_until:
            duplicates_until = loop.time() + DUPLICATE_SECONDS
            callback()

    for number in (signal.SIGTERM, signal.SIGINT):
        if signal.getsignal(number) is not signal.SIG_IGN:
            loop.add_signal_handler(number, on_signal)
