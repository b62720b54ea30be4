"""Creates a development node in the project's folder `.orbit`, and runs it while `manage.py orbit` runs.

Its database is SQLite, or what ORBIT_DATABASE_URL names. Delete the folder to start from scratch.
"""

import http.client
import json
import os
import secrets
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import Self
from urllib.parse import urlsplit

from orbit_sdk.contrib.django.connection import development_credentials, development_folder
from orbit_sdk.contrib.django.server_source import (
    SERVER_WHEEL,
    NoServerSource,
    ServerSource,
    find_server_source,
    sdk_fingerprint,
)
from orbit_sdk.credentials import FILE_VARIABLE
from orbit_sdk.errors import ConfigError
from orbit_sdk.stop_signals import stop_signals
from orbit_sdk.version import VERSION

START_SECONDS_MAX = 120.0
STOP_SECONDS_MAX = 45.0
USER = "orbit"
PROGRAM = "orbit-server"
SUPPLIED_SERVER = "server"  # a virtual environment in `.orbit` that the user creates; it is never modified


class DevelopmentNode:
    """A node process on a loopback port, with a namespace, a credential and an operator of its own.

    Use it in a `with`. Raises ConfigError if there is no server to start, or it does not start.
    """

    def __init__(self, project: str, report: Callable[[str], None] = lambda message: None) -> None:
        self.folder = development_folder()
        self._project = project
        self._report = report
        self._log = self.folder / "node.log"
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        if not self.folder.exists():
            self.folder.mkdir()
            (self.folder / ".gitignore").write_text("*\n")
        try:
            self._make_and_start()
        except BaseException:  # Includes Ctrl-C, which would otherwise leave the node running.
            self.__exit__()
            raise
        return self

    def _make_and_start(self) -> None:
        server = self._server()
        self.password = self._secret("password")
        credentials = development_credentials()
        # The port of the last run if it is free, so that running web processes find the node again.
        port = _free_port(urlsplit(json.loads(credentials.read_text())["url"]).port if credentials.exists() else 0)
        self.url = f"http://127.0.0.1:{port}"
        environ = {
            "ORBIT_DATABASE_URL": f"sqlite:///{self.folder / 'orbit.sqlite3'}",
            **{name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"},
            "ORBIT_DEBUG": "1",
            "ORBIT_SECRET_KEY": self._secret("secret-key"),
            "ORBIT_HTTP_ADDR": f"127.0.0.1:{port}",
        }
        self._run([*server, "migrate", "--verbosity", "0"], environ, "Orbit's migrate")
        if not credentials.exists():
            bootstrap = [
                *("orbit_bootstrap", "--application", self._project, "--namespace", self._project),
                *("--environment", "development", "--worker-access", "--output", str(credentials)),
                *("--superuser", USER, "--superuser-password-file", str(self.folder / "password")),
            ]
            self._run([*server, *bootstrap], environ, "Orbit's orbit_bootstrap")
        credentials.write_text(json.dumps({**json.loads(credentials.read_text()), "url": self.url}, indent=2))
        node = self._spawn([*server, "orbit_serve"], environ)
        deadline = time.monotonic() + START_SECONDS_MAX
        while not _is_ready(self.url):
            if node.poll() is not None or time.monotonic() > deadline:
                raise ConfigError(f"the development node did not start; see {self._log}")
            time.sleep(0.2)

    def __exit__(self, *error: object) -> None:
        if self._process is None:
            return
        self._process.terminate()
        try:
            self._process.wait(STOP_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def _run(self, command: list[str], environ: Mapping[str, str], name: str) -> None:
        if self._spawn(command, environ).wait() != 0:
            raise ConfigError(f"{name} failed; {self._log} says why")

    def _spawn(self, command: list[str], environ: Mapping[str, str]) -> subprocess.Popen[bytes]:
        """Start a process that writes to the log. A signal is deferred until `__exit__` knows the process."""
        with self._log.open("ab") as log, stop_signals() as signals:
            self._process = subprocess.Popen(  # noqa: S603 (our own commands)
                command, env=environ, stdout=log, stderr=log, start_new_session=True
            )
        if signals:
            signal.raise_signal(signal.SIGTERM)
        return self._process

    def _server(self) -> list[str]:
        """Return the command that runs the server, installing the server first if there is none.

        It gets a virtual environment of its own, because it may need another version of Django than the project.
        """
        supplied = (self.folder / SUPPLIED_SERVER / "bin" / PROGRAM, Path(sys.executable).with_name(PROGRAM))
        installed = next((str(path) for path in supplied if path.exists()), None) or shutil.which(PROGRAM)
        if installed is not None:
            return [installed]
        environment = self.folder / f"server-{VERSION}{_server_extra()}"
        program = environment / "bin" / PROGRAM
        try:
            source = find_server_source()
        except NoServerSource as reason:
            if program.exists():  # installed while the source was still available
                return [str(program)]
            advice = _how_to_supply_server(self.folder)
            raise ConfigError(f"cannot find Orbit's server: {reason}.\n{advice}") from None
        if source.checkout is not None and (python := source.checkout / ".venv" / "bin" / "python").exists():
            return [str(python), str(source.checkout / "manage.py")]
        stamp, fingerprint = environment / "sdk-fingerprint", sdk_fingerprint()
        if not (program.exists() and stamp.exists() and stamp.read_text() == fingerprint):
            self._install(source, environment)
            stamp.write_text(fingerprint)
        return [str(program)]

    def _install(self, source: ServerSource, environment: Path) -> None:
        self._report(f"installing the server from {source.url}")
        venv = [sys.executable, "-m", "venv", "--clear", str(environment)]
        self._run(venv, os.environ, "creating a virtual environment")
        pip = [str(environment / "bin" / "python"), "-m", "pip", "install", "--no-input"]
        if self._spawn([*pip, source.requirement(_server_extra())], os.environ).wait() != 0:
            advice = _how_to_supply_server(self.folder)
            raise ConfigError(f"installing Orbit's server from {source.url} failed; see {self._log}.\n{advice}")

    def _secret(self, name: str) -> str:
        path = self.folder / name
        if not path.exists():
            path.touch(mode=0o600)
            path.write_text(secrets.token_urlsafe(32))
        return path.read_text()


def _free_port(preferred: int | None) -> int:
    for port in (preferred, 0):
        with suppress(OSError), socket.create_server(("127.0.0.1", port or 0)) as probe:
            return int(probe.getsockname()[1])
    raise ConfigError("no loopback port is free")


def _how_to_supply_server(folder: Path) -> str:
    environment = shlex.quote(str(folder / SUPPLIED_SERVER))
    wheel = shlex.quote(f"/path/to/{SERVER_WHEEL}{_server_extra()}")
    return (
        "Orbit is not published on a package index. Install the server from its wheel, or from a checkout or a git "
        "URL in place of the wheel, and run this command again:\n"
        f"    {shlex.quote(sys.executable)} -m venv {environment}\n"
        f"    {environment}/bin/pip install {wheel}\n"
        f"To use a node that is already running, set ORBIT_URL and {FILE_VARIABLE} instead."
    )


def _server_extra() -> str:
    return "[mysql]" if os.environ.get("ORBIT_DATABASE_URL", "").strip().lower().startswith("mysql") else ""


def _is_ready(url: str) -> bool:
    connection = http.client.HTTPConnection(urlsplit(url).netloc, timeout=2)
    with suppress(OSError, http.client.HTTPException), closing(connection):
        connection.request("GET", "/readyz")
        return connection.getresponse().status == 200
    return False
