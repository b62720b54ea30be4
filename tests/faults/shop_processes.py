"""Runs the Django project in `shop` during the fault run: its web processes, relays and worker, and their faults."""

import random
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from tests.faults.acts import Act, freeze
from tests.faults.database_servers import DatabaseServer
from tests.faults.projects import RELAY, WEB, WORKER, Project
from tests.faults.stage import Tls
from tests.support.server import bootstrap

NAME = "shop"  # of the project's database and of its application
EACH = 2  # web processes, and relays


class Shop(Project):
    def __init__(self, server: DatabaseServer, folder: Path, tls: Tls) -> None:
        tenant = bootstrap(server.url, application=NAME, namespace="one", policy="STRICT")
        super().__init__(NAME, tenant, server, folder, tls)

    @property
    def relay_in_node(self) -> dict[str, str]:
        """The setting with which a node sends the outbox too."""
        return {"ORBIT_OUTBOXES": f"{NAME}/one={self._url_in_settings}"}

    def start(self, urls: Sequence[str], *, pause: float) -> None:
        """`pause`: seconds at most between two requests of a web process."""
        for role, count, arguments in (
            (WEB, EACH, ["check_out", str(self._folder / "stop"), str(pause)]),
            (RELAY, EACH, ["orbit_outbox_relay"]),
            (WORKER, 1, ["orbit", "--no-relay"]),
        ):
            for number in range(count):
                name = f"{role.replace(' ', '-')}-{number}"
                self._add(name, role, urls[-1 - number % len(urls)], "django", *arguments)

    def faults(self) -> dict[str, Act]:
        return {
            "web process killed": lambda dice: self.kill(WEB, dice),
            "relay killed": lambda dice: self.kill(RELAY, dice),
            "relay frozen": lambda dice: freeze(self.processes[dice.choice(self.names(RELAY))].pid, dice),
            # Two in three hit a web process, and the third a relay.
            "project's COMMIT unanswered": partial(self._lose_commits, [b"shop_order", b"shop_order", b"UPDATE"]),
        }

    def kill(self, role: str, dice: random.Random) -> None:
        self._restart(dice.choice(self.names(role)), dice)
