"""Starts Python programs by forking a process that has done their imports, which are most of the cost of a start.

Each is a process of its own, with the environment, the folder and the outputs that it is given. Where it matters how a
program is started, a test uses `subprocess`.
"""

import atexit
import functools
import importlib.util
import multiprocessing
import os
import re
import runpy
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from multiprocessing import forkserver
from pathlib import Path
from typing import Any
from unittest import mock

MANAGE = str(Path(__file__).resolve().parents[2] / "manage.py")
LIBRARIES, ORBIT = "tests.support.preload.libraries", "tests.support.preload.orbit"
# Libraries read variables when they are imported, so the imported Orbit serves only an environment of these.
PLAIN_VARIABLE = re.compile(r"ORBIT_\w+|PATH|HOME|TMPDIR|LANG|PYTHONUNBUFFERED")
HAS_MYSQL_DRIVER = importlib.util.find_spec("MySQLdb") is not None
_starting = threading.Lock()


@functools.cache
def _fork_server(preload: str) -> forkserver.ForkServer:
    server = forkserver.ForkServer()
    server.set_forkserver_preload([preload] if HAS_MYSQL_DRIVER else [])  # Both modules import the driver.
    return server


class PythonProcess:
    """`python ARGUMENTS` with what tests use of `subprocess.Popen`. Killed with the test run, if not before."""

    def __init__(
        self,
        arguments: Sequence[str],
        *,
        env: Mapping[str, str],
        cwd: str | Path,
        stdout: Path,
        stderr: Path,
        stdin: Path = Path(os.devnull),
    ) -> None:
        self.args = tuple(arguments)
        self._process: Any = multiprocessing.get_context("forkserver").Process(
            target=_become, args=(self.args, dict(env), str(cwd), (str(stdin), str(stdout), str(stderr))), daemon=True
        )
        is_orbit = self.args[0] == MANAGE and "ORBIT_SECRET_KEY" in env and all(map(PLAIN_VARIABLE.fullmatch, env))
        connect = _fork_server(ORBIT if is_orbit else LIBRARIES).connect_to_new_process
        with _starting, mock.patch.object(forkserver, "connect_to_new_process", connect):  # it knows one server only
            self._process.start()
        self.pid = int(self._process.pid)

    @property
    def returncode(self) -> int | None:
        return self.poll()

    def poll(self) -> int | None:
        code: int | None = self._process.exitcode
        return code

    def wait(self, timeout: float | None = None) -> int:
        self._process.join(timeout)
        code = self.poll()
        if code is None:
            raise subprocess.TimeoutExpired(self.args, timeout or 0)
        return code

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        self._process.kill()


def run_python(
    *arguments: str, env: Mapping[str, str], cwd: str | Path, timeout: float, stdin: str = ""
) -> subprocess.CompletedProcess[str]:
    """`subprocess.run` of such a program, with its output."""
    with tempfile.TemporaryDirectory() as folder:
        given, stdout, stderr = (Path(folder) / name for name in ("stdin", "stdout", "stderr"))
        given.write_text(stdin)
        process = PythonProcess(arguments, env=env, cwd=cwd, stdin=given, stdout=stdout, stderr=stderr)
        try:
            code = process.wait(timeout)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
            raise
        return subprocess.CompletedProcess(arguments, code, stdout.read_text(), stderr.read_text())


def _become(arguments: Sequence[str], environ: dict[str, str], folder: str, streams: tuple[str, str, str]) -> None:
    """In the new process: be the program."""
    multiprocessing.process.current_process()._config.pop("daemon", None)  # type: ignore[attr-defined]
    os.environ.clear()
    os.environ.update(environ)
    os.chdir(folder)
    for number, path in enumerate(streams):
        opened = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND if number else os.O_RDONLY, 0o600)
        os.dup2(opened, number)
        os.close(opened)
    sys.stdin = open(0, encoding="utf-8", closefd=False)
    sys.stdout, sys.stderr = (
        open(number, "w", buffering=1, encoding="utf-8", errors="backslashreplace", closefd=False) for number in (1, 2)
    )
    if ORBIT in sys.modules and not sys.modules[ORBIT].adopt_settings():
        os.execve(sys.executable, [sys.executable, *arguments], environ)
    try:
        if arguments[0] == "-m":
            sys.argv = list(arguments[1:])
            runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
        elif arguments[0] == "-c":
            sys.argv = ["-c", *arguments[2:]]
            exec(arguments[1], {"__name__": "__main__"})
        else:
            sys.argv = list(arguments)
            runpy.run_path(arguments[0], run_name="__main__")
    finally:
        atexit._run_exitfuncs()
