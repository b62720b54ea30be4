"""Creates a development node in the project's folder `.orbit`, and runs it while `manage.py orbit` runs.

Its database is SQLite, or what ORBIT_DATABASE_URL names. Removing the folder is a fresh start.
"""

import http.client
import importlib.metadata
import json
import os
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import Self
from urllib.parse import unquote, urlsplit

from orbit_sdk.contrib.django.connection import development_credentials, development_folder
from orbit_sdk.errors import ConfigError
from orbit_sdk.stop_signals import stop_signals
from orbit_sdk.version import VERSION

START_SECONDS_MAX = 120.0
STOP_SECONDS_MAX = 45.0
USER = "orbit"


class DevelopmentNode:
    """A node process on a loopback port, with a namespace, a credential and an operator of its own.

    Use it in a `with`. Raises ConfigError if there is no server to start, or it does not start.
    """

    def __init__(self, project: str) -> None:
        self.folder = development_folder()
        self._project = project
        self._log = self.folder / "node.log"
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        if not self.folder.exists():
            self.folder.mkdir()
            (self.folder / ".gitignore").write_text("*\n")
        try:
            self._make_and_start()
        except BaseException:  # a Ctrl-C too: nobody else would end what was started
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
                raise ConfigError(f"Orbit's node did not start; {self._log} says why")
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
        """How Orbit's server is called: as installed here, or in the checkout that this SDK was installed from.

        Else it is installed into an environment of its own: it needs other versions than the project, of Django too.
        """
        beside = Path(sys.executable).with_name("orbit-server")
        installed = str(beside) if beside.exists() else shutil.which("orbit-server")
        if installed is not None:
            return [installed]
        checkout = _checkout()
        if checkout is not None and (python := checkout / ".venv" / "bin" / "python").exists():
            return [str(python), str(checkout / "manage.py")]
        extra = "[mysql]" if os.environ.get("ORBIT_DATABASE_URL", "").startswith("mysql") else ""
        programs = self.folder / f"server-{VERSION}{extra}" / "bin"
        if not (programs / "orbit-server").exists():
            package = f"orbit-server{extra}=={VERSION}" if checkout is None else f"{checkout}{extra}"
            self._run([sys.executable, "-m", "venv", str(programs.parent)], os.environ, "making an environment")
            pip = [str(programs / "python"), "-m", "pip", "install", "--no-input", package]
            self._run(pip, os.environ, "installing Orbit's server")
        return [str(programs / "orbit-server")]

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


def _checkout() -> Path | None:
    """The checkout that the SDK was installed from, as pip has noted it (PEP 610)."""
    try:
        noted = importlib.metadata.distribution("orbit-sdk").read_text("direct_url.json")
    except importlib.metadata.PackageNotFoundError:
        return None
    url = urlsplit(json.loads(noted)["url"]) if noted else None
    if url is None or url.scheme != "file":
        return None
    checkout = Path(unquote(url.path)).parent
    return checkout if (checkout / "manage.py").exists() else None


def _is_ready(url: str) -> bool:
    connection = http.client.HTTPConnection(urlsplit(url).netloc, timeout=2)
    with suppress(OSError, http.client.HTTPException), closing(connection):
        connection.request("GET", "/readyz")
        return connection.getresponse().status == 200
    return False
