"""Runs a program in a child process and restarts it whenever a Python file changes: for development."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from orbit_sdk.stop_signals import LOOK_SECONDS, stop_signals

_SKIPPED = {"__pycache__", "node_modules", "site-packages"}


class Reloader:
    """Runs `command` with `environ` added to this process's own; a child that is to end is asked by SIGTERM."""

    def __init__(self, command: Sequence[str], folder: Path, environ: Mapping[str, str]) -> None:
        self._command = command
        self._folder = folder
        self._environ = {**os.environ, **environ}
        self._signals = 0  # a second one is passed on too: the child then leaves at once

    def run(self) -> int:
        """Until a signal; the last child's exit code."""
        code = 0
        with stop_signals(self._on_signal):
            while not self._signals:
                seen = fingerprint(self._folder)
                child = subprocess.Popen(self._command, env=self._environ, start_new_session=True)  # noqa: S603
                code = self._wait(child, seen)
        return code

    def _wait(self, child: subprocess.Popen[bytes], seen: int) -> int:
        """Until the child has ended and there is a reason to go on: a signal, or a change of a file.

        A child that ended by itself (an error in the code) is not started again before the code changes; one that was
        killed is.
        """
        passed_on = 0
        changed = False
        while True:
            time.sleep(LOOK_SECONDS)
            newly_changed = not changed and fingerprint(self._folder) != seen
            changed = changed or newly_changed
            code = child.poll()
            if code is not None and (changed or self._signals or code < 0):
                return code
            if code is None and (newly_changed or passed_on < self._signals):
                passed_on = self._signals
                child.terminate()

    def _on_signal(self) -> None:
        self._signals += 1


def fingerprint(folder: Path) -> int:
    """Changes whenever a Python file below `folder` is written, made or removed."""
    stamps = []
    for place, folders, files in os.walk(folder):
        folders[:] = [name for name in folders if name not in _SKIPPED and not name.startswith(".")]
        for path in (os.path.join(place, name) for name in files if name.endswith(".py")):
            with suppress(FileNotFoundError):  # removed meanwhile
                stamps.append((path, os.stat(path).st_mtime_ns))
    return hash(tuple(sorted(stamps)))
