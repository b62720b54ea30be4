"""Runs Orbit's commands, and one node on a free loopback port."""

import http.client
import secrets
import socket
import subprocess
import time
from pathlib import Path
from typing import Self

from tools.environment import PYTHON, clean_environ
from tools.steps import DOCTOR, LOGS, ROOT, StepFailed, emptied, run_program

READY_SECONDS_MAX = 120.0  # on a busy machine, a node can take ten times as long to start
STOP_SECONDS_MAX = 45.0
SECRET_KEY_FILE = ROOT / "var" / "secret-key"
Command = tuple[str | Path, ...]
CHECKOUT: Command = (PYTHON, ROOT / "manage.py")  # Orbit's commands as they are in this checkout


def free_port(wanted: int = 0) -> int:
    """A loopback port that nobody listens on at the moment: the wanted one if it is free."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", wanted))
        except OSError:
            return free_port()
        return int(probe.getsockname()[1])


def debug_environ(**more: str) -> dict[str, str]:
    """Returns the environment of a development node: debug mode and this checkout's secret key."""
    if not SECRET_KEY_FILE.exists():
        SECRET_KEY_FILE.parent.mkdir(parents=True, exist_ok=True)
        SECRET_KEY_FILE.touch(mode=0o600)
        SECRET_KEY_FILE.write_text(secrets.token_urlsafe(48))
    return {"ORBIT_DEBUG": "1", "ORBIT_SECRET_KEY": SECRET_KEY_FILE.read_text().strip(), **more}


def manage(
    environ: dict[str, str],
    *arguments: str | Path,
    log: Path,
    command: Command = CHECKOUT,
    folder: Path = ROOT,
    cause: str | None = None,
    next_command: str = DOCTOR,
) -> str:
    """Run one of Orbit's commands with these settings alone, and return its output. Raises StepFailed."""
    clean = clean_environ(**environ)
    return run_program(
        [*command, *arguments], environ=clean, log=log, folder=folder, cause=cause, next_command=next_command
    )


def bootstrap_command(name: str, output: Path) -> tuple[str, ...]:
    """Makes an application and a namespace called `name`, and a credential for workers too."""
    names = ("--application", name, "--namespace", name, "--environment", name)
    return ("orbit_bootstrap", *names, "--worker-access", "--output", str(output))


class Node:
    """A node process, ready when the `with` block begins; it drains and ends with the block."""

    process: subprocess.Popen[bytes]

    def __init__(
        self,
        environ: dict[str, str],
        *options: str,
        log_name: str = "server.txt",
        port: int = 0,
        command: Command = CHECKOUT,
        folder: Path = ROOT,
    ) -> None:
        self._folder = folder
        self.port = free_port(port)
        self.url = f"http://127.0.0.1:{self.port}"
        self.log = LOGS / log_name
        self._command = [*command, "orbit_serve", "--bind", f"127.0.0.1:{self.port}", *options]
        self._environ = clean_environ(**environ)

    def __enter__(self) -> Self:
        with emptied(self.log).open("wb") as log:
            self.process = subprocess.Popen(
                self._command, env=self._environ, cwd=self._folder, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        deadline = time.monotonic() + READY_SECONDS_MAX
        try:
            while not self._is_ready():
                if self.process.poll() is not None:
                    raise StepFailed(
                        f"the server exited with status {self.process.returncode} during startup", log=self.log
                    )
                if time.monotonic() > deadline:
                    raise StepFailed(f"the server was not ready within {READY_SECONDS_MAX:.0f} s", log=self.log)
                time.sleep(0.05)
        except BaseException:
            self._stop()
            raise
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        status = self._stop()
        if error is None and status != 0:
            raise StepFailed(f"the server exited with status {status}", log=self.log)

    def _is_ready(self) -> bool:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=2)
        try:
            connection.request("GET", "/readyz")
            return connection.getresponse().status == 200
        except OSError, http.client.HTTPException:
            return False
        finally:
            connection.close()

    def _stop(self) -> int:
        """Drains and stops the node, and returns its exit status. Kills it if it does not exit."""
        self.process.terminate()
        try:
            return self.process.wait(STOP_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            self.process.kill()
            return self.process.wait()
