"""Signals as the kernel may deliver them."""

import os
import signal

from tests.support.waiting import eventually


def signal_another_thread(pid: int, number: signal.Signals) -> None:
    """Signal a process in such a way that the kernel chooses another thread than the main one, as it may at any time.

    Python runs the handler in the main thread all the same, once that does something.
    """
    threads = eventually(lambda: [int(name) for name in os.listdir(f"/proc/{pid}/task") if int(name) != pid])
    os.kill(threads[0], number)
