"""Creates a development server in the project's folder `.orbit`, and runs it while `manage.py orbit` runs."""

import json
import os
import secrets
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import IO, Self
from urllib.parse import urlsplit

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contract.publication import is_published
from orbit_sdk.contract.stop_signals import stop_signals
from orbit_sdk.contract.version import VERSION
from orbit_sdk.contrib.django.server.connection import (
    DATABASE_FILE,
    SECRET_KEY_FILE,
    development_credentials,
    development_folder,
)
from orbit_sdk.contrib.django.server.installed import (
    inherited_environment,
    installer_environment,
    isolated_environment,
)
from orbit_sdk.contrib.django.server.login_keys import development_keys
from orbit_sdk.contrib.django.server.options import advice_to_start
from orbit_sdk.contrib.django.server.package_source import (
    SERVER_WHEEL,
    NoServerSource,
    ServerSource,
    find_server_source,
    sdk_fingerprint,
    server_extras,
)
from orbit_sdk.contrib.django.server.process import NodeDidNotStart, NodeProcess, listen
from orbit_sdk.credentials import FILE_VARIABLE
from orbit_sdk.encoding.redaction import Secret
from orbit_sdk.errors import ConfigError
from orbit_sdk.states import Policy

USER = "orbit"
PROGRAM = "orbit-server"
SUPPLIED_SERVER = "server"  # a virtual environment in `.orbit` that the user creates; it is never modified


class DevelopmentNode:
    """Runs the development server on a loopback `url` during a `with` block.

    If another command already runs it, `is_shared` is true and `password` is not set. `project` names the application
    and the namespace, and `policy` applies only when that is created.
    """

    def __init__(
        self, project: str, report: Callable[[str], None] = lambda message: None, *, policy: Policy = Policy.AGED
    ) -> None:
        self.folder = development_folder()
        self._project = project
        self._policy = policy
        self._report = report
        self._log = self.folder / "node.log"
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        self.folder.mkdir(exist_ok=True)  # The user may have created it, for SUPPLIED_SERVER.
        gitignore = self.folder / ".gitignore"
        if not gitignore.exists():
            gitignore.write_text("*\n")
        self._log.touch(mode=0o600)  # pip may write the address of a private package index there.
        try:
            with (self.folder / "start.lock").open("w") as starting:
                _lock(starting, wait=True)  # The next process to get the lock finds a ready server, or none.
                run_lock = self._stack.enter_context((self.folder / "run.lock").open("w"))
                self.is_shared = not _lock(run_lock, wait=False)  # A command that runs the server holds this lock.
                if self.is_shared:
                    self.url = f"http://127.0.0.1:{_last_port()}"
                else:
                    self._start()
        except BaseException:  # Includes Ctrl-C, which would otherwise leave a process running.
            self.__exit__()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        self._stack.close()

    def _start(self) -> None:
        server = self._server()
        self.password = self._secret("password")
        credentials = development_credentials()
        # Prefer the port of the last run, so that running web processes find the server again.
        listener = self._stack.enter_context(listen("127.0.0.1", [_last_port(), 0]))
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        self.url = f"http://{address}"
        environ = self._environment(server, address)
        arguments = [
            *("--application", self._project, "--namespace", self._project, "--policy", self._policy.value),
            *("--environment", "development", "--worker-access", "--output", str(credentials)),
            *("--superuser", USER, "--superuser-password-file", str(self.folder / "password")),
        ]
        setup = {
            "bootstrap": {"credentials": str(credentials), "arguments": arguments},
            "login_keys": development_keys(),
        }
        log = self._stack.enter_context(self._log.open("ab"))
        try:
            self._stack.enter_context(NodeProcess(server, environ, listener, setup, log, report=self._report))
        except NodeDidNotStart:
            raise ConfigError(f"the development node did not start; see {self._log}") from None
        _update_credentials(url=self.url)

    def server_command(self) -> tuple[list[str], dict[str, str]]:
        """Return the program and the environment with which to run a management command of the server."""
        if not development_credentials().exists():
            raise ConfigError(f"there is no development server yet; {advice_to_start()} first")
        # The stack ends an installer that `_server` has started, if this is interrupted.
        with self._stack:
            server = self._server()
            return server, self._environment(server, f"127.0.0.1:{_last_port()}")

    def _environment(self, server: list[str], address: str) -> dict[str, str]:
        has_own_packages = Path(server[0]).is_relative_to(self.folder)
        return {
            "ORBIT_DATABASE_URL": f"sqlite:///{self.folder / DATABASE_FILE}",
            **(isolated_environment() if has_own_packages else inherited_environment()),
            "ORBIT_DEBUG": "1",
            "ORBIT_SECRET_KEY": self._secret(SECRET_KEY_FILE),
            "ORBIT_HTTP_ADDR": address,
        }

    def _server(self) -> list[str]:
        """Return the start of the server's command line. This installs the server if none is found."""
        for program in (self.folder / SUPPLIED_SERVER / "bin" / PROGRAM, Path(sys.executable).with_name(PROGRAM)):
            if program.exists():
                return [str(program)]
        on_path = shutil.which(PROGRAM)
        if on_path is not None:
            return [on_path]
        return self._server_from_source()

    def _server_from_source(self) -> list[str]:
        # The server gets an environment of its own, because it may need another version of Django than the project.
        environment = self.folder / f"server-{VERSION}{_server_extra()}"
        program = environment / "bin" / PROGRAM
        try:
            source = find_server_source()
        except NoServerSource as reason:
            if program.exists():  # installed while the source was still available
                return [str(program)]
            advice = _how_to_supply_server(self.folder)
            raise ConfigError(f"cannot find Orbit's server: {reason}.\n{advice}") from None
        if source.checkout is not None:
            python = source.checkout / ".venv" / "bin" / "python"
            if python.exists():
                return [str(python), str(source.checkout / "manage.py")]
        stamp = environment / "sdk-fingerprint"
        fingerprint = sdk_fingerprint()
        is_up_to_date = program.exists() and stamp.exists() and stamp.read_text() == fingerprint
        if not is_up_to_date:
            self._install(source, environment)
            stamp.write_text(fingerprint)
        return [str(program)]

    def _install(self, source: ServerSource, environment: Path) -> None:
        origin = source.url or "the package index"
        self._report(f"installing the server from {origin}; this takes a minute or two")
        venv = [sys.executable, "-m", "venv", "--clear", str(environment)]
        if not self._succeeds(venv):
            raise ConfigError(f"creating a virtual environment failed; see {self._log}")
        pip = [str(environment / "bin" / "python"), "-m", "pip", "install", "--no-input"]
        if not self._succeeds([*pip, source.requirement(_server_extra())]):
            advice = _how_to_supply_server(self.folder)
            raise ConfigError(f"installing Orbit's server from {origin} failed; see {self._log}.\n{advice}")

    def _succeeds(self, command: list[str]) -> bool:
        """Run an installer's command, and return whether it has succeeded.

        Stop signals are deferred until its cleanup is registered, so that they cannot leave the process running.
        """
        environ = installer_environment()
        with self._log.open("ab") as log, stop_signals() as signals:
            process = subprocess.Popen(command, env=environ, stdout=log, stderr=log, start_new_session=True)  # noqa: S603
            self._stack.callback(process.wait)
            self._stack.callback(process.terminate)
        if signals:
            sys.exit(128 + signals[0])
        return process.wait() == 0

    def _secret(self, name: str) -> str:
        path = self.folder / name
        if not path.exists():
            path.touch(mode=0o600)
            path.write_text(secrets.token_urlsafe(32))
        return Secret(path.read_text())


def _lock(file: IO[str], *, wait: bool) -> bool:
    """Without `wait`, return False if another process has the lock. Closing the file releases it."""
    import fcntl  # Windows lacks it, and imports this module too.

    try:
        fcntl.flock(file, fcntl.LOCK_EX if wait else fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _last_port() -> int:
    credentials = development_credentials()
    if not credentials.exists():
        return 0
    url = json.loads(credentials.read_text())["url"]
    return urlsplit(url).port or 0


def list_queues_in_credentials(client: OrbitClient) -> None:
    """Add the server's queues to its credentials file, so that clients that read it can refer to them by name."""
    _update_credentials(queues={queue.name: queue.queue_id for queue in client.list_queues(page_size=200)})


def _update_credentials(**members: object) -> None:
    # The file is replaced in one step, because web processes read it at any time.
    path = development_credentials()
    document = {**json.loads(path.read_text()), **members}
    with tempfile.NamedTemporaryFile("w", dir=path.parent, delete=False) as draft:  # Only its owner can read it.
        json.dump(document, draft, indent=2)
    os.replace(draft.name, path)


def _how_to_supply_server(folder: Path) -> str:
    environment = shlex.quote(str(folder / SUPPLIED_SERVER))
    if is_published():
        advice, package = "Install the server", f"orbit-server{_server_extra()}=={VERSION}"
    else:
        advice = (
            "Orbit is not published on a package index. Install the server from its wheel, or from a checkout or a git "
            "URL in place of the wheel"
        )
        package = f"/path/to/{SERVER_WHEEL}{_server_extra()}"
    return (
        f"{advice}, and run this command again:\n"
        f"    {shlex.quote(sys.executable)} -m venv {environment}\n"
        f"    {environment}/bin/pip install {shlex.quote(package)}\n"
        f"To use a node that is already running, set ORBIT_URL and {FILE_VARIABLE} instead."
    )


def _server_extra() -> str:
    """Return the pip extra, in brackets, for the configured database's driver, or "" if none is needed."""
    return server_extras(os.environ.get("ORBIT_DATABASE_URL", ""))
