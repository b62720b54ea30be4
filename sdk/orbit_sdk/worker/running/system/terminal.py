"""Keeps the worker's terminal from stopping a child process that runs tasks.

A child has its own process group, so it is a background job. The system stops such a group when one of its processes
reads from the terminal or changes its modes, and no shell would continue it.
"""

import os
import signal


def leave_terminal() -> None:
    """Give this process and its programs an empty input, and make their reads from /dev/tty fail."""
    try:
        os.close(os.open(os.ctermid(), os.O_RDONLY | os.O_NONBLOCK))
    except OSError:  # The worker has no terminal.
        return
    if os.isatty(0):
        with open(os.devnull, "rb") as null:
            os.dup2(null.fileno(), 0)
    # These signals are both ignored and blocked, because either measure alone can be undone: a shell unblocks signals,
    # and a password prompt sets its own handlers.
    for number in (signal.SIGTTIN, signal.SIGTTOU):
        signal.signal(number, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_BLOCK, [number])
