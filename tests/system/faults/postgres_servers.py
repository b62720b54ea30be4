"""PostgreSQL in a fault run: alone, behind PgBouncer, or with a synchronous standby."""

import contextlib
import os
import random
import shutil
import signal
import ssl
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from tests.support.database_proxy import DatabaseProxy
from tests.support.pgbouncer import pgbouncer
from tests.support.waiting import eventually
from tests.system.faults.acts import FROZEN_SECONDS, Act
from tests.system.faults.database_servers import SESSIONS_KILLED, DatabaseServer
from tests.system.faults.postgres_instance import USER, WAIT_SECONDS_MAX, Instance, new_instance

POOL_SIZE = 10
STALLED_SECONDS = 2.0, 16.0  # some longer than a node waits for an answer
SESSIONS = f"FROM pg_stat_activity WHERE datname = 'orbit' AND usename = '{USER}'"


class PostgresServer(DatabaseServer):
    has_node_relay = False

    def __init__(self, primary: Instance, cleanup: contextlib.ExitStack) -> None:
        super().__init__()
        self._primary, self._cleanup = primary, cleanup

    @classmethod
    @contextlib.contextmanager
    def running(cls) -> Iterator[DatabaseServer]:
        with new_instance() as primary, contextlib.ExitStack() as cleanup:
            yield cls(primary, cleanup)

    @property
    def url(self) -> str:
        return self._primary.url

    @property
    def description(self) -> str:
        with self._primary.admin() as admin:
            return f"PostgreSQL {admin.value('SHOW server_version').split()[0]}"

    def create_database(self, name: str) -> None:
        with self._primary.admin() as admin:
            admin.rows(f"CREATE DATABASE {name} OWNER {USER}")

    def faults(self) -> dict[str, Act]:
        return {
            "database killed": self._kill,
            "database frozen": self._freeze,
            "database sessions killed": self._kill_sessions,
            "database statements canceled": self._cancel_statements,
        }

    def keep(self, folder: Path) -> str:
        self._primary.kill()
        shutil.copytree(self._primary.data, folder / "database", ignore=shutil.ignore_patterns("postmaster.pid"))
        shutil.copy(self._primary.log, folder / "database.log")
        return f"postgres -D {folder / 'database'} -p {self._primary.port}"

    def _kill(self, dice: random.Random) -> None:
        self._primary.kill()
        time.sleep(dice.uniform(0, 3))
        self._primary.start()

    def _freeze(self, dice: random.Random) -> None:
        self._primary.signal_all(signal.SIGSTOP)
        time.sleep(dice.uniform(*FROZEN_SECONDS))
        self._primary.signal_all(signal.SIGCONT)

    def _kill_sessions(self, dice: random.Random) -> int:
        with self._primary.admin() as admin:
            sessions = admin.column(f"SELECT pid {SESSIONS}")
            chosen = dice.sample(sessions, min(SESSIONS_KILLED, len(sessions)))
            return sum(admin.value(f"SELECT pg_terminate_backend({pid})") for pid in chosen)

    def _cancel_statements(self, dice: random.Random) -> int:
        count, end = 0, time.monotonic() + dice.uniform(1, 3)
        with self._primary.admin() as admin:
            while time.monotonic() < end:
                count += sum(admin.column(f"SELECT pg_cancel_backend(pid) {SESSIONS} AND state = 'active'"))
                time.sleep(0.1)
        return min(1, count)


class PooledServer(PostgresServer):
    """The proxies lead to PgBouncer in transaction mode, where all nodes share a few sessions."""

    def __init__(self, primary: Instance, cleanup: contextlib.ExitStack) -> None:
        super().__init__(primary, cleanup)
        self._pooled_urls: dict[str, str] = {}

    @property
    def description(self) -> str:
        return f"{super().description} behind PgBouncer"

    def proxy(self, database_url: str, tls: ssl.SSLContext | None) -> DatabaseProxy:
        if database_url not in self._pooled_urls:
            self._pooled_urls[database_url] = self._cleanup.enter_context(pgbouncer(database_url, pool_size=POOL_SIZE))
        return super().proxy(self._pooled_urls[database_url], tls)


class ReplicatedServer(PostgresServer):
    """Every commit waits for a standby. After a promotion, commits wait until a new standby has been built."""

    def __init__(self, primary: Instance, cleanup: contextlib.ExitStack) -> None:
        super().__init__(primary, cleanup)
        with primary.admin() as admin:
            admin.rows("ALTER SYSTEM SET synchronous_standby_names = 'walreceiver'")
            admin.rows("ALTER SYSTEM SET wal_retrieve_retry_interval = '500ms'")
            admin.rows("SELECT pg_reload_conf()")
        self._add_standby()

    @property
    def description(self) -> str:
        return f"{super().description} with a synchronous standby"

    def faults(self) -> dict[str, Act]:
        return {
            **super().faults(),
            "standby promoted": partial(self._fail_over, stall=False),
            "standby promoted while commits waited for it": partial(self._fail_over, stall=True),
        }

    def _fail_over(self, dice: random.Random, *, stall: bool) -> None:
        """With `stall`, the primary dies with commits that the standby never gets. Nobody may have relied on them."""
        sender = self._await_standby()
        if stall:
            os.kill(sender, signal.SIGSTOP)
            with self._primary.admin() as admin:
                eventually(lambda: admin.rows("SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'"))
            time.sleep(dice.uniform(*STALLED_SECONDS))
        self._primary.remove()
        self._primary = self._standby
        for proxy in self.proxies:  # The address moves first, so that clients also meet a read-only server.
            proxy.target = "127.0.0.1", self._primary.port
        time.sleep(dice.uniform(0, 2))
        with self._primary.admin() as admin:
            assert admin.value(f"SELECT pg_promote(true, {WAIT_SECONDS_MAX})"), "the standby was not promoted"
        self._add_standby()

    def _add_standby(self) -> None:
        self._standby = Instance(self._primary.home)
        self._cleanup.callback(self._standby.kill)
        self._standby.follow(self._primary)
        self._await_standby()

    def _await_standby(self) -> int:
        """Waits until the standby has what the primary has now, and returns the id of the process that sends to it.

        A restart of the primary, or the end of a waiting session, makes commits visible that the standby may lack.
        """
        with self._primary.admin() as admin:
            position = admin.value("SELECT pg_current_wal_flush_lsn()")
            senders = (
                "SELECT pid FROM pg_stat_replication WHERE application_name = 'walreceiver'"
                f" AND sync_state = 'sync' AND flush_lsn >= '{position}'"
            )
            return int(eventually(lambda: admin.column(senders), WAIT_SECONDS_MAX)[0])
