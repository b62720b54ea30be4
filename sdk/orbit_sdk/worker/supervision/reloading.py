"""Runs a program in a child process and restarts it whenever a Python file changes: for development."""

import os
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from orbit_sdk.contract.stop_signals import SIGNAL_POLL_SECONDS, request_stop, stop_signals
from orbit_sdk.worker.running.system.zombies import collecting_zombies

_SKIPPED = {"__pycache__", "node_modules", "site-packages"}
_RELOADER_PID = "_ORBIT_RELOADER_PID"


def run_reloading(command: Sequence[str], folder: Path, environ: Mapping[str, str], *, is_service: bool = False) -> int:
    """Run `command` until a signal, restarting it after a change or a kill. Return its last exit code.

    If it exits by itself, the code probably has an error, so this waits for the next change. With `is_service`, it
    returns instead, so that a process manager can restart it, unless a file has changed since this call began.
    """
    exit_code = 0
    environ = {**environ, _RELOADER_PID: str(os.getpid())}
    with stop_signals() as signals, collecting_zombies():
        while not signals:
            fingerprint_at_start = fingerprint(folder)
            child = subprocess.Popen(command, env={**os.environ, **environ}, start_new_session=True)  # noqa: S603
            exit_code = _wait(child, folder, fingerprint_at_start, signals, is_service)
            has_changed = fingerprint(folder) != fingerprint_at_start
            is_service = is_service and not has_changed
            if is_service and exit_code >= 0:
                break
            if not signals:
                if exit_code < 0 and not has_changed:
                    reason = f"signal {-exit_code} killed the process"
                else:
                    reason = "the code has changed"
                print(f"orbit: restarting, because {reason}", file=sys.stderr)  # noqa: T201
    return exit_code


def stop_with_reloader() -> None:
    """Make a child of `run_reloading` drain once its parent is gone. It starts a thread, so call it after any fork.

    The child has its own POSIX session, so it would otherwise outlive a killed parent, and run tasks with old code.
    """
    # This process's own children must not inherit the variable, because they have another parent.
    pid = os.environ.pop(_RELOADER_PID, None)

    def watch() -> None:
        while str(os.getppid()) == pid:
            time.sleep(SIGNAL_POLL_SECONDS)
        request_stop()

    if pid is not None and os.name == "posix":  # On Windows, a process keeps its parent's ID.
        threading.Thread(target=watch, name="orbit-reloader", daemon=True).start()


def _wait(
    child: subprocess.Popen[bytes], folder: Path, fingerprint_at_start: int, signals: list[int], is_service: bool
) -> int:
    has_changed = is_draining = False
    while True:
        time.sleep(SIGNAL_POLL_SECONDS)
        # After a stop signal, a slow scan of the files would delay passing it on. If the sender has signaled the child
        # too, the child would take the late copy for a second request.
        has_changed = has_changed or (not signals and fingerprint(folder) != fingerprint_at_start)
        exit_code = child.poll()
        should_end = has_changed or bool(signals)
        if exit_code is not None:
            was_killed = exit_code < 0
            if should_end or was_killed or is_service:
                return exit_code
        elif len(signals) > 1 or (should_end and not is_draining):
            # After a second request, the signal is sent at every poll, because the child ignores a signal that closely
            # follows the first one.
            is_draining = True
            child.terminate()


def fingerprint(folder: Path) -> int:
    stamps = []
    for directory, folders, files in os.walk(folder):
        folders[:] = [name for name in folders if name not in _SKIPPED and not name.startswith(".")]
        for name in files:
            if not name.endswith(".py"):
                continue
            path = os.path.join(directory, name)
            with suppress(FileNotFoundError):
                stamps.append((path, os.stat(path).st_mtime_ns))
    return hash(tuple(sorted(stamps)))
