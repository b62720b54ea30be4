"""Handles SIGTERM and SIGINT, which request a graceful shutdown."""

import asyncio
import signal
from collections.abc import Callable


def on_stop_signal(loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
    """Runs the callback in the event loop, whichever thread receives the signal.

    A signal that the parent process ignored stays ignored. A shell script ignores SIGINT for `command &`, because a
    Ctrl-C for the foreground command should not stop its background servers.
    """
    for number in (signal.SIGTERM, signal.SIGINT):
        if signal.getsignal(number) is not signal.SIG_IGN:
            loop.add_signal_handler(number, callback)
