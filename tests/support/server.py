"""A real Orbit node in a process of its own, and Orbit's commands run as a person runs them."""

import http.client
import io
import itertools
import json
import os
import signal
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from orbit_project.config.database_urls import parse_database_url
from orbit_project.config.databases import database_settings
from tests.support import engine
from tests.support.metrics_token import METRICS_TOKEN
from tests.support.ports import free_port
from tests.support.python import PythonProcess, run_python
from tests.support.waiting import eventually

ROOT = Path(__file__).resolve().parents[2]
READY_SECONDS_MAX = 120.0  # a busy machine starts a node in ten times its usual time
STOP_SECONDS_MAX = 120.0
COMMAND_SECONDS_MAX = 300.0
_numbers = itertools.count(1)


def orbit_environ(database_url: str, **settings: str) -> dict[str, str]:
    """The environment of a process of the product: nothing of this test run's but the database."""
    kept = {name: os.environ[name] for name in ("PATH", "HOME", "TMPDIR", "LANG") if name in os.environ}
    return {
        **kept,
        "PYTHONUNBUFFERED": "1",
        "ORBIT_SECRET_KEY": "a-key-that-only-servers-under-test-use",
        "ORBIT_DATABASE_URL": database_url,
        "ORBIT_LOG_FORMAT": "json",
        "ORBIT_METRICS_TOKEN": METRICS_TOKEN,
        **settings,
    }


def manage(database_url: str, *arguments: str, check: bool = True, **settings: str) -> subprocess.CompletedProcess[str]:
    """`manage.py …` on a database; AssertionError with its output if it fails and `check` is on."""
    environ = orbit_environ(database_url, **settings)
    done = run_python(str(ROOT / "manage.py"), *arguments, env=environ, cwd=ROOT, timeout=COMMAND_SECONDS_MAX)
    if check:
        assert done.returncode == 0, f"manage.py {' '.join(arguments)}: {done.returncode}\n{done.stdout}\n{done.stderr}"
    return done


def command(database_url: str, *arguments: str) -> None:
    """`manage.py …` on a database, within this process where Django is set up: at a hundredth of the cost."""
    from django.apps import apps
    from django.core.management import call_command
    from django.db import connections

    if not apps.ready or parse_database_url(database_url).engine != connections["default"].vendor:
        manage(database_url, *arguments)
        return
    own = connections["default"]
    place = database_settings(parse_database_url(database_url), base=ROOT)
    other = type(own)({**own.settings_dict, **place}, "default")
    # pytest-django lets nobody connect outside of a test; this is not the database that it guards.
    other.ensure_connection = lambda: other.connection is None and other.connect()  # type: ignore[method-assign]
    connections["default"] = other
    try:
        call_command(*arguments, stdout=io.StringIO())
    finally:
        connections["default"] = own
        other.close()


@dataclass(frozen=True)
class Credentials:
    """What `orbit_bootstrap` wrote: the file and its members."""

    path: Path
    members: dict[str, Any]

    @property
    def token(self) -> str:
        return str(self.members["token"])

    @property
    def namespace_id(self) -> str:
        return str(self.members["namespace_id"])

    @property
    def application_id(self) -> str:
        return str(self.members["application_id"])

    @property
    def queues(self) -> dict[str, str]:
        """Queue name -> queue id."""
        return dict(self.members["queues"])


def bootstrap(
    database_url: str, *, application: str, namespace: str, policy: str = "AGED", more: tuple[str, ...] = ()
) -> Credentials:
    """Make what is missing and issue a credential that may do everything in the namespace."""
    number = len(list(engine.directory().glob("credentials-*.json")))
    path = engine.directory() / f"credentials-{number}-{os.getpid()}.json"
    command(
        database_url,
        *("orbit_bootstrap", "--application", application, "--namespace", namespace, "--environment", "test"),
        *("--policy", policy, "--worker-access", "--node-access", *more, "--output", str(path)),
    )
    return Credentials(path, json.loads(path.read_text()))


class ServerProcess:
    """A node: `manage.py orbit_serve` on a port of its own. `environ` are further `ORBIT_…` settings."""

    def __init__(
        self,
        database_url: str,
        *,
        port: int | None = None,
        program: tuple[str, ...] = (str(ROOT / "manage.py"),),
        arguments: tuple[str, ...] = (),
        **settings: str,
    ) -> None:
        self.database_url = database_url
        self.port = port or free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.websocket_url = f"ws://127.0.0.1:{self.port}"
        # A port comes back when its server is gone; the log of that one must not be read for this one's.
        self.log = engine.directory() / f"server-{os.getpid()}-{next(_numbers)}.log"
        self.log.touch()
        self._program = program
        self._arguments = arguments
        self._settings = settings
        self.checkout = ROOT  # whose code it runs; of another one, `manage.py`
        self.python: Path | None = None  # the interpreter, if it is not the one that runs the tests
        self.process: PythonProcess | subprocess.Popen[bytes] | None = None

    def start(self, *, wait: bool = True) -> Self:
        """Start; with `wait`, return when `/readyz` answers 200."""
        arguments = ["orbit_serve", "--bind", f"127.0.0.1:{self.port}", *self._arguments]
        environ = orbit_environ(self.database_url, **self._settings)
        if self.checkout == ROOT and self.python is None and "LD_PRELOAD" not in environ:
            self.process = PythonProcess(
                [*self._program, *arguments], env=environ, cwd=ROOT, stdout=self.log, stderr=self.log
            )
        else:
            command = [self.python or sys.executable, "manage.py", *arguments]
            with self.log.open("ab") as log:
                self.process = subprocess.Popen(command, env=environ, cwd=self.checkout, stdout=log, stderr=log)
        if wait:
            try:
                eventually(self.is_ready_or_dead, READY_SECONDS_MAX, describe=self.log_tail)
            except AssertionError:
                self.kill()  # nobody else will: whoever asked for the node does not get it
                raise
            assert self.process.poll() is None, f"orbit_serve ended with {self.process.returncode}:\n{self.log_tail()}"
        return self

    def is_ready_or_dead(self) -> bool:
        assert self.process is not None
        return self.process.poll() is not None or self.readiness() == 200

    def readiness(self, *, timeout: float = 5) -> int | None:
        """The status of `/readyz`; None where nobody answers."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=timeout)
        try:
            connection.request("GET", "/readyz")
            return connection.getresponse().status
        except OSError, http.client.HTTPException:
            return None
        finally:
            connection.close()

    def signal(self, number: int) -> None:
        assert self.process is not None
        self.process.send_signal(number)

    def stop(self, *, timeout: float = STOP_SECONDS_MAX) -> int:
        """SIGTERM, and the exit status; killed (and a failure) if it does not end in time."""
        if self.process is None:
            return 0
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGCONT)  # a stopped process would never hear the next one
            self.process.send_signal(signal.SIGTERM)
        try:
            return self.process.wait(timeout)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
            raise AssertionError(f"orbit_serve did not end within {timeout} s:\n{self.log_tail()}") from None

    def children(self) -> list[int]:
        """The process ids of its child processes."""
        assert self.process is not None
        return [
            int(pid) for pid in Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().split()
        ]

    def kill(self) -> None:
        """SIGKILL: nothing is flushed, nobody is told."""
        assert self.process is not None
        self.process.kill()
        self.process.wait()

    def log_events(self) -> list[dict[str, Any]]:
        """What the node has logged so far; a line that is still being written is left out."""
        lines = self.log.read_text(errors="replace").splitlines(keepends=True)
        return [json.loads(line) for line in lines if line.startswith("{") and line.endswith("\n")]

    def log_tail(self, lines: int = 40) -> str:
        return "\n".join(self.log.read_text(errors="replace").splitlines()[-lines:])

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *exc_info: object) -> None:
        self.stop()
