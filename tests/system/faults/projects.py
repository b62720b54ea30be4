"""Runs the processes of a Django project during a fault run."""

import os
import random
import re
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

from tests.support.database_proxy import DatabaseProxy, How, Loss, When
from tests.support.python import PythonProcess, run_python
from tests.support.server import COMMAND_SECONDS_MAX, ROOT, Credentials
from tests.system.faults.auditor import Database
from tests.system.faults.database_servers import DatabaseServer
from tests.system.faults.stage import Tls, lose_commits

WEB, RELAY, WORKER = "web process", "relay", "Django worker"
# The last line of a worker that could not check its database at its start, and leaves it to be started again.
FAILED_START = re.compile(r"Error: (the database cannot be used|cannot connect to the project's database)[^\n]*\s*\Z")
START_BYTES_MAX = 16_384


class Project:
    """The project in the package `name`. It has its own database on Orbit's server, and with `tls` its own proxy."""

    def __init__(self, name: str, tenant: Credentials, server: DatabaseServer, folder: Path, tls: Tls | None) -> None:
        self._name, self.tenant, self._server, self._folder = name, tenant, server, folder
        server.create_database(name)
        self._proxy = tls.proxy(self._url) if tls else None
        self._url_in_settings = tls.url(self._proxy, self._url) if tls and self._proxy else self._url
        self.processes: dict[str, PythonProcess] = {}
        self.roles: dict[str, str] = {}
        self.exits: list[str] = []  # of processes that nobody had asked to end
        self._commands: dict[str, tuple[str, Sequence[str]]] = {}  # by name: its node, its module and arguments
        self._is_closed = threading.Event()
        self._restarting = threading.Lock()
        self._log_starts: dict[str, int] = {}  # by the name of a started worker: where its output begins
        migrate = "-m", "django", "migrate", "--run-syncdb", "--skip-checks"
        done = run_python(*migrate, env=self._environ("migrate"), cwd=folder, timeout=COMMAND_SECONDS_MAX)
        assert done.returncode == 0, done.stderr
        threading.Thread(target=self._repeat_failed_starts, daemon=True).start()

    @property
    def _url(self) -> str:
        return urlsplit(self._server.url)._replace(path=f"/{self._name}").geturl()

    def database(self) -> Database:
        return Database(self._url)

    def names(self, role: str) -> list[str]:
        return [name for name, its in self.roles.items() if its == role]

    @contextmanager
    def killed(self, name: str) -> Iterator[None]:
        """Kills the process, and starts it again after the block."""
        with self._restarting:
            has_failed_to_start = self._has_failed_to_start(name)
            self._log_starts.pop(name, None)
        if (code := self.processes[name].poll()) is not None and not has_failed_to_start:
            self.exits.append(f"{name} ended by itself with {code}: {self._log(name).read_text()[-1500:]}")
        self.processes[name].kill()
        self.processes[name].wait()
        try:
            yield
        finally:
            self._start(name)

    def close(self) -> None:
        self._is_closed.set()
        if self._proxy:
            self._proxy.close()

    def _add(self, name: str, role: str, url: str, *arguments: str) -> None:
        self.roles[name], self._commands[name] = role, (url, arguments)
        self._start(name)

    def _restart(self, name: str, dice: random.Random) -> None:
        with self.killed(name):
            time.sleep(dice.uniform(0, 1))

    def _lose_commits(
        self, statements: Sequence[bytes], dice: random.Random, proxy: DatabaseProxy | None = None, seconds: float = 5
    ) -> int:
        """Never in silence: a web process would wait for the answer forever."""
        proxy = proxy or self._proxy
        assert proxy is not None
        loss = Loss(dice.choice(list(When)), dice.choice([How.CLOSE, How.RESET]))
        saying = dice.choice(statements)
        return lose_commits(proxy, loss, times=dice.randint(1, 3), seconds=seconds, saying=saying, autocommit=True)

    def _start(self, name: str) -> None:
        url, arguments = self._commands[name]
        environ = self._environ(name) | {"ORBIT_URL": url, "ORBIT_CREDENTIALS_FILE": str(self.tenant.path)}
        log = self._log(name)
        log.touch()
        log_start = log.stat().st_size
        self.processes[name] = PythonProcess(["-m", *arguments], env=environ, cwd=self._folder, stdout=log, stderr=log)
        if self.roles[name] == WORKER:
            self._log_starts[name] = log_start

    def _repeat_failed_starts(self) -> None:
        """Acts as the process manager that the manual asks for, but only if a fault has hit a worker's start."""
        while not self._is_closed.wait(1):
            with self._restarting:
                for name in list(self._log_starts):
                    if self._has_failed_to_start(name) and self.processes[name].poll() is not None:
                        self._start(name)

    def _has_failed_to_start(self, name: str) -> bool:
        if name not in self._log_starts:
            return False
        with self._log(name).open("rb") as log:
            log.seek(self._log_starts[name])
            output = log.read(START_BYTES_MAX).decode(errors="replace")
        return FAILED_START.search(output) is not None and ": queues " not in output

    def _log(self, name: str) -> Path:
        return self._folder / f"{name}.log"

    def _history(self, name: str) -> Path:
        return self._folder / f"{name}.history"

    def _environ(self, name: str) -> dict[str, str]:
        return {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(ROOT),
            "DJANGO_SETTINGS_MODULE": f"tests.system.faults.{self._name}.settings",
            "PROJECT_DATABASE_URL": self._url_in_settings,
            "PROJECT_HISTORY": str(self._history(name)),
        }
