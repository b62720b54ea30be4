"""Handles SIGTERM and SIGINT, by which a process is asked to end in order."""

import asyncio
import signal
from collections.abc import Callable


def on_stop_signal(loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
    """Call back in the loop, whichever thread the kernel gives the signal to.

    A signal that the parent process had ignored stays ignored. A shell script does so with SIGINT for `command &`: a
    Ctrl-C that ends the script's foreground is not meant for its servers.
    """
    for number in (signal.SIGTERM, signal.SIGINT):
        if signal.getsignal(number) is not signal.SIG_IGN:
            loop.add_signal_handler(number, callback)
