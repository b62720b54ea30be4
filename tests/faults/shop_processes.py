"""Runs the Django project in `shop` during the fault run: its web processes, relays and worker, and their faults."""

import os
import random
import time
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import urlsplit

from tests.faults.acts import Act, freeze
from tests.faults.auditor import Database
from tests.faults.database_servers import DatabaseServer
from tests.faults.stage import Tls, lose_commits
from tests.support.database_proxy import How, Loss, When
from tests.support.python import PythonProcess, run_python
from tests.support.server import COMMAND_SECONDS_MAX, ROOT, bootstrap

NAME = "shop"  # of the project's database and of its application
WEB, RELAY, WORKER = "web process", "relay", "Django worker"
EACH = 2  # web processes, and relays


class Shop:
    """The project has its own database on Orbit's server, behind its own proxy, and a STRICT namespace."""

    def __init__(self, server: DatabaseServer, folder: Path, tls: Tls) -> None:
        self._server, self._folder = server, folder
        server.create_database(NAME)
        self.proxy = tls.proxy(self._url)
        self._proxied_url = tls.url(self.proxy, self._url)
        self.tenant = bootstrap(server.url, application=NAME, namespace="one", policy="STRICT")
        self.processes: dict[str, PythonProcess] = {}
        self.roles: dict[str, str] = {}
        self.exits: list[str] = []  # of processes that nobody had asked to end
        self._commands: dict[str, tuple[str, Sequence[str]]] = {}  # by name: its node, its arguments
        migrate = "-m", "django", "migrate", "--run-syncdb", "--skip-checks"
        done = run_python(*migrate, env=self._environ("migrate"), cwd=ROOT, timeout=COMMAND_SECONDS_MAX)
        assert done.returncode == 0, done.stderr

    @property
    def relay_in_node(self) -> dict[str, str]:
        """The setting with which a node sends the outbox too."""
        return {"ORBIT_OUTBOXES": f"{NAME}/one={self._proxied_url}"}

    @property
    def _url(self) -> str:
        return urlsplit(self._server.url)._replace(path=f"/{NAME}").geturl()

    def database(self) -> Database:
        return Database(self._url)

    def start(self, urls: Sequence[str]) -> None:
        for role, count, arguments in (
            (WEB, EACH, ["check_out", str(self._folder / "stop")]),
            (RELAY, EACH, ["orbit_outbox_relay"]),
            (WORKER, 1, ["orbit", "--no-relay"]),
        ):
            for number in range(count):
                name = f"{role.replace(' ', '-')}-{number}"
                self.roles[name], self._commands[name] = role, (urls[-1 - number % len(urls)], arguments)
                self._start(name)

    def faults(self) -> dict[str, Act]:
        return {
            "web process killed": lambda dice: self.kill(WEB, dice),
            "relay killed": lambda dice: self.kill(RELAY, dice),
            "relay frozen": lambda dice: freeze(self.processes[self._one(RELAY, dice)].pid, dice),
            "project's COMMIT unanswered": self.lose_commits,
        }

    def kill(self, role: str, dice: random.Random) -> None:
        name = self._one(role, dice)
        if (code := self.processes[name].poll()) is not None:
            self.exits.append(f"{name} ended by itself with {code}: {self._log(name).read_text()[-1500:]}")
        self.processes[name].kill()
        self.processes[name].wait()
        time.sleep(dice.uniform(0, 1))
        self._start(name)

    def lose_commits(self, dice: random.Random) -> int:
        """Of web processes and of relays. Never in silence: Django would wait for the answer forever."""
        loss = Loss(dice.choice(list(When)), dice.choice([How.CLOSE, How.RESET]))
        saying = dice.choice([b"shop_order", b"shop_order", b"UPDATE"])
        return lose_commits(self.proxy, loss, times=dice.randint(1, 3), saying=saying, autocommit=True)

    def _one(self, role: str, dice: random.Random) -> str:
        return dice.choice([name for name, its in self.roles.items() if its == role])

    def _start(self, name: str) -> None:
        url, arguments = self._commands[name]
        environ = self._environ(name) | {"ORBIT_URL": url, "ORBIT_CREDENTIALS_FILE": str(self.tenant.path)}
        log = self._log(name)
        self.processes[name] = PythonProcess(
            ["-m", "django", *arguments], env=environ, cwd=ROOT, stdout=log, stderr=log
        )

    def _log(self, name: str) -> Path:
        return self._folder / f"{name}.log"

    def _environ(self, name: str) -> dict[str, str]:
        return {
            "PATH": os.environ["PATH"],
            "DJANGO_SETTINGS_MODULE": "tests.faults.shop.settings",
            "SHOP_DATABASE_URL": self._proxied_url,
            "SHOP_HISTORY": str(self._folder / f"{name}.history"),
        }
