"""Ends the processes that tasks have started when their worker dies, so that they do not run alongside a retry.

A killed worker cannot do that itself, so it starts the reaper beforehand. RLIMIT_RSS serves as the mark because Linux
does not enforce it, and every descendant inherits it. An environment variable would be lost with `env=`, and a new
process group would not receive Ctrl-C.
"""

import os
import secrets
import subprocess
import sys
import threading
from contextlib import ExitStack
from pathlib import Path

from orbit_sdk.worker.reporting.observers import errors_printed
from orbit_sdk.worker.running.system.forks import detach_on_fork, stop_signals_blocked

_REAPER = Path(__file__).with_name("reaper.py")
_MARK_MIN = 2**60  # far above any real memory limit
_RESTART_SECONDS = 1.0
_reapers: list[_Reaper] = []


def guard_against_orphans() -> ExitStack:
    """Start the reaper, which spares processes that have their own Unix session.

    A worker outside the main thread gets none, because its program has other processes, which must not be killed.
    """
    guard = ExitStack()
    can_run_python = not getattr(sys, "frozen", False)
    if sys.platform == "linux" and can_run_python and threading.current_thread() is threading.main_thread():
        with errors_printed("starting the process that ends the subprocesses of a killed worker"):
            _start_reaper(guard)
    return guard


def reaper_arguments() -> tuple[int, int, int] | None:
    return _reapers[0].arguments if _reapers else None


def _start_reaper(guard: ExitStack) -> None:
    import resource  # not at the top: Windows lacks it

    if _reapers:  # A process has only one mark.
        return
    mark = _MARK_MIN + secrets.randbelow(_MARK_MIN)
    limits = resource.getrlimit(resource.RLIMIT_RSS)
    resource.setrlimit(resource.RLIMIT_RSS, (mark, limits[1]))
    guard.callback(resource.setrlimit, resource.RLIMIT_RSS, limits)
    # A service manager sends stop signals to every process, and the reaper must survive them. It inherits the blocked
    # signals, and so does the thread that restarts it.
    with stop_signals_blocked():
        reaper = _Reaper((os.getpid(), os.getsid(0), mark))
    _reapers.append(reaper)
    guard.callback(_reapers.clear)
    guard.callback(reaper.stop)


class _Reaper:
    def __init__(self, arguments: tuple[int, int, int]) -> None:
        self.arguments = arguments
        self._command = [sys.executable, "-I", "-S", str(_REAPER), *map(str, arguments)]
        self._stopping = threading.Event()
        self._replacing = threading.Lock()
        self._process = self._spawn()
        self._thread = threading.Thread(target=self._supervise, name="orbit-reaper", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        with self._replacing:
            self._stopping.set()
            self._process.kill()
        self._thread.join()

    def _spawn(self) -> subprocess.Popen[bytes]:
        process = subprocess.Popen(  # noqa: S603 (our own command)
            self._command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, start_new_session=True
        )
        if process.stdin is not None:
            # The reaper acts when this pipe closes, so a forked process must not keep it open.
            detach_on_fork(process.stdin)
        return process

    def _supervise(self) -> None:
        while True:
            # The block's end closes the pipe. That must follow the reaper's exit, or it would take the worker for dead.
            with self._process:
                self._process.wait()
            with self._replacing:
                if self._stopping.is_set():
                    return
                with errors_printed("restarting the process that ends the subprocesses of a killed worker"):
                    self._process = self._spawn()
            self._stopping.wait(_RESTART_SECONDS)
