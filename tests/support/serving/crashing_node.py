"""A node that is killed at its crash points."""

import signal
from collections.abc import Iterator

from tests.support.fixtures import Site
from tests.support.server import ServerProcess

SETTINGS = {"ORBIT_RESERVATION_MS": "2000", "ORBIT_LEASE_MS": "3000", "ORBIT_FINISH_GRACE_MS": "1000"}
SETTINGS["ORBIT_MAX_LOSSES"] = "20"  # on a busy machine every restart may cost a lease
RETRY = {"mode": "SAFE", "max_attempts": 20, "initial_backoff_ms": 0}


class Mortal:
    """A node that dies at the next of its crash points whenever it lives. `name:kill:2` is the second time there."""

    def __init__(self, site: Site, points: list[str], **settings: str) -> None:
        self._site = site
        self._settings = SETTINGS | settings
        self._points: Iterator[str] = iter(points)
        self.armed: str | None = None
        self.server = ServerProcess(site.database_url)
        self._start()

    def _start(self) -> None:
        self.armed = next(self._points, None)
        when = "" if ":" in (self.armed or "") else ":kill:1"
        fault = {} if self.armed is None else {"ORBIT_TEST_FAULT_POINT": f"{self.armed}{when}"}
        self.server = ServerProcess(self._site.database_url, port=self.server.port, **self._settings, **fault)
        self.server.start()

    def revive(self) -> None:
        process = self.server.process
        assert process is not None
        if process.poll() is None:
            return
        assert process.returncode == -signal.SIGKILL, self.server.log_tail()
        self._start()
