"""The waiter: takes over a command's process, waits for its reporters, and stops its server.

It then exits with the command's status, or starts the command again. It imports only the standard library.

The instructions have the `reporters`' PIDs, the exit `status`, the `command` to start again (or an empty list), and
`node`: the PID of the command's own server and the descriptor of a socket to it, or None.
"""

import json
import os
import signal
import socket
import sys
import time
from contextlib import suppress
from typing import Any

REPORTER_SECONDS = 10.0
NODE_SECONDS = 45.0
POLL_SECONDS = 0.02


def main(instructions: dict[str, Any]) -> None:
    node_pid, channel = instructions["node"] or (None, None)
    for pid in instructions["reporters"]:
        _wait_or_kill(pid, REPORTER_SECONDS)
    if node_pid is not None:
        with suppress(OSError), socket.socket(fileno=channel) as to_node:  # The server may have died.
            to_node.shutdown(socket.SHUT_WR)  # This asks the server to stop.
        _wait_or_kill(node_pid, NODE_SECONDS)
    if instructions["command"]:
        # The command blocked these signals before it became this program, and `execv` would keep them blocked.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM, signal.SIGINT, signal.SIGQUIT])
        os.execv(instructions["command"][0], instructions["command"])  # noqa: S606
    sys.exit(instructions["status"])


def _wait_or_kill(pid: int, seconds: float) -> None:
    deadline = time.monotonic() + seconds
    with suppress(ChildProcessError):  # The command has already collected its status.
        while os.waitpid(pid, os.WNOHANG)[0] == 0:
            if time.monotonic() >= deadline:
                os.kill(pid, signal.SIGKILL)
            time.sleep(POLL_SECONDS)


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
