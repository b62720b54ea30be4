"""The waiter: waits for a command's reporters and stops its server, and then exits or starts the command again.

It imports only the standard library. `exit_reports.py` writes its instructions.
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
