"""A program that waits for its worker to die, then kills the processes that carry the worker's mark.

It imports only the standard library, so that it starts quickly and stays small.
"""

import os
import signal
import sys
from contextlib import suppress


def main(worker: int, session: int, mark: int) -> None:
    sys.stdin.buffer.read()  # The worker holds the other end of this pipe, and writes nothing.
    kill_orphans(worker, session, mark)


def kill_orphans(worker: int, session: int, mark: int) -> None:
    seen = {worker}  # A worker that restarts itself keeps its id and its mark.
    # A process may start another one before it is killed, so the search is repeated until it finds no more.
    while found := [pid for pid in _all_processes() if pid not in seen and _is_orphan(pid, session, mark)]:
        seen.update(found)
        # All are stopped first. Otherwise a shell script would go on to its next command when its child is killed.
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in found:
                with suppress(ProcessLookupError, PermissionError):
                    os.kill(pid, number)


def _all_processes() -> list[int]:
    return [int(entry.name) for entry in os.scandir("/proc") if entry.name.isdigit()]


def _is_orphan(pid: int, session: int, mark: int) -> bool:
    import resource  # Windows lacks it.

    try:
        if os.getsid(pid) != session or resource.prlimit(pid, resource.RLIMIT_RSS)[0] != mark:
            return False
        with open(f"/proc/{pid}/cmdline", "rb") as command:
            # Python's resource tracker is spared. It frees the shared memory of the killed processes, and then exits.
            return b"multiprocessing.resource_tracker" not in command.read()
    except ProcessLookupError, FileNotFoundError, PermissionError:  # It has exited, or belongs to another user.
        return False


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
