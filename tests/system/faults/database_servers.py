"""What a fault run needs of its database server, and the implementation for MariaDB."""

import abc
import contextlib
import random
import shutil
import ssl
import time
from collections.abc import Iterator
from pathlib import Path

import psycopg

from tests.support.database_proxy import DatabaseProxy
from tests.support.mariadb import PrivateMariaDB, start_private_mariadb
from tests.support.proxies import proxy_to
from tests.system.faults.acts import Act, freeze
from tests.system.faults.auditor import Database

SESSIONS_KILLED = 5
PACKET_BYTES = 8 * 1024
NORMAL_PACKET_BYTES = 16 * 1024 * 1024


class DatabaseServer(abc.ABC):
    """A private server with an empty database for Orbit."""

    has_node_relay: bool  # whether a node can send an outbox that is on this server

    def __init__(self) -> None:
        self.proxies: list[DatabaseProxy] = []

    @property
    @abc.abstractmethod
    def url(self) -> str:
        """Leads directly to Orbit's database. A failover changes it."""

    @property
    @abc.abstractmethod
    def description(self) -> str: ...

    @abc.abstractmethod
    def create_database(self, name: str) -> None: ...

    @abc.abstractmethod
    def faults(self) -> dict[str, Act]: ...

    @abc.abstractmethod
    def keep(self, folder: Path) -> str:
        """Stops the server and copies its data and log into `folder`. Returns the command that opens the copy."""

    def proxy(self, database_url: str, tls: ssl.SSLContext | None) -> DatabaseProxy:
        """Returns a new proxy through which the processes under test reach one of the server's databases."""
        self.proxies.append(proxy_to(database_url, remember=0, tls=tls))
        return self.proxies[-1]

    def cut_connections(self) -> None:
        for proxy in self.proxies:
            proxy.cut()


class MariaDBServer(DatabaseServer):
    has_node_relay = True

    def __init__(self, server: PrivateMariaDB) -> None:
        super().__init__()
        self._server = server

    @property
    def url(self) -> str:
        return self._server.url

    @property
    def description(self) -> str:
        return f"MariaDB {self._server.version}"

    def create_database(self, name: str) -> None:
        with Database(self.url) as database:
            database.rows(f"CREATE DATABASE {name} CHARACTER SET utf8mb4")

    def faults(self) -> dict[str, Act]:
        return {
            "database killed": self._kill,
            "database frozen": lambda dice: freeze(self._server.process.pid, dice),
            "database sessions killed": self._kill_sessions,
            "max_allowed_packet lowered": self._shrink_packets,
        }

    def keep(self, folder: Path) -> str:
        self._server.process.terminate()
        self._server.process.wait()
        shutil.copytree(self._server.datadir, folder / "database")
        shutil.copy(self._server.log, folder / "database.log")
        return f"python -m tests.support.mariadb --datadir {folder / 'database'}"

    def _kill(self, dice: random.Random) -> None:
        self._server.kill()
        time.sleep(dice.uniform(0, 3))
        self._server.restart()

    def _kill_sessions(self, dice: random.Random) -> int:
        """As an administrator does, whatever they are in the middle of."""
        count = 0
        with Database(self.url) as database:
            sessions = database.column(
                "SELECT id FROM information_schema.processlist WHERE db = DATABASE() AND id <> CONNECTION_ID()"
            )
            for session in dice.sample(sessions, min(SESSIONS_KILLED, len(sessions))):
                with contextlib.suppress(Exception):  # it has gone by itself
                    database.rows(f"KILL {session}")
                    count += 1
        return count

    def _shrink_packets(self, dice: random.Random) -> None:
        """The server refuses statements with large payloads for a while."""
        with Database(self.url) as database:
            database.rows(f"SET GLOBAL max_allowed_packet = {PACKET_BYTES}")
            self.cut_connections()
            time.sleep(dice.uniform(1, 4))
            database.rows(f"SET GLOBAL max_allowed_packet = {NORMAL_PACKET_BYTES}")
        self.cut_connections()


def outage_errors() -> tuple[type[Exception], ...]:
    """What a `Database` raises when a fault hits its session or the server."""
    import MySQLdb

    return MySQLdb.Error, psycopg.OperationalError


@contextlib.contextmanager
def mariadb_server(buffer_pool: str = "1G") -> Iterator[DatabaseServer]:
    with start_private_mariadb(scratch=True, buffer_pool=buffer_pool) as server:
        yield MariaDBServer(server)
