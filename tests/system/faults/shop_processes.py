"""Runs the Django project in `shop` during the fault run: its web processes, relays and worker, and their faults."""

import random
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from tests.support.server import bootstrap
from tests.support.waiting import eventually
from tests.system.faults.acts import Act, freeze
from tests.system.faults.database_servers import DatabaseServer
from tests.system.faults.projects import RELAY, WEB, WORKER, Project
from tests.system.faults.stage import Tls

NAME = "shop"  # of the project's database and of its application
EACH = 2  # web processes, and relays
RESPONSE_SECONDS = 4  # for a relay's statement; less than the default, to keep a silence short
READ_ONLY_SECONDS_MAX = 8
RECOVERY_SECONDS_MAX = 180  # The database has faults of its own meanwhile.


class Shop(Project):
    def __init__(self, server: DatabaseServer, folder: Path, tls: Tls) -> None:
        tenant = bootstrap(server.url, application=NAME, namespace="one", policy="STRICT")
        super().__init__(NAME, tenant, server, folder, tls)
        self._relays_proxy = tls.proxy(self._url)
        self._relays_url = tls.url(self._relays_proxy, self._url)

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
            "relay's connection silent": self._silence_relays,
            "relay's connection read-only": self._make_relays_read_only,
            "project's COMMIT unanswered": self._lose_any_commits,
        }

    def kill(self, role: str, dice: random.Random) -> None:
        self._restart(dice.choice(self.names(role)), dice)

    def close(self) -> None:
        self._relays_proxy.close()
        super().close()

    def _lose_any_commits(self, dice: random.Random) -> int:
        """They are those of a web process, of the node's relay or of the project's relays."""
        if dice.randrange(4) == 0:
            return self._lose_commits([b"UPDATE"], dice, self._relays_proxy)
        return self._lose_commits([b"shop_order", b"shop_order", b"UPDATE"], dice)

    def _silence_relays(self, dice: random.Random) -> int:
        logins = self._relays_proxy.logins.total()
        return self._await_reconnection(logins) if self._relays_proxy.silence() else 0

    def _make_relays_read_only(self, dice: random.Random) -> int:
        """Counts only if a relay tried to write."""
        proxy = self._relays_proxy
        refused, proxy.opens_read_only = proxy.rows_refused, True
        proxy.cut()
        with suppress(AssertionError):
            eventually(lambda: proxy.rows_refused > refused, READ_ONLY_SECONDS_MAX)
        logins, proxy.opens_read_only = proxy.logins.total(), False
        return self._await_reconnection(logins) if proxy.rows_refused > refused else 0

    def _await_reconnection(self, logins: int) -> int:
        """The next fault might kill a relay, which would hide that it did not recover."""
        eventually(lambda: self._relays_proxy.logins.total() > logins, RECOVERY_SECONDS_MAX)
        self._relays_proxy.cut()  # The server would keep the silent sessions.
        return 1

    def _environ(self, name: str) -> dict[str, str]:
        environ = super()._environ(name)
        if self.roles.get(name) == RELAY:
            environ |= {"PROJECT_DATABASE_URL": self._relays_url, "PROJECT_RESPONSE_SECONDS": str(RESPONSE_SECONDS)}
        return environ
