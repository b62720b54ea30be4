"""A quiet server learns of other processes' commits.

The server runs in a thread and gets no local hints, so the test's own commits are those of another process.
"""

import asyncio
import json
import threading
from contextlib import ExitStack, closing
from dataclasses import replace
from unittest.mock import AsyncMock
from urllib.parse import urlsplit

import pytest
from django.db import connection, connections

from lifecycle_app.domain.ownership import Owner, beat
from orbit_project.serving.listener import Listener, should_listen
from tasks_app.databases.pool import pooling
from tasks_app.models import Node, NodeState
from tasks_app.runtime import hints
from tasks_app.runtime.overload import Load
from tests.support.databases import connect
from tests.support.pgbouncer import pgbouncer
from tests.support.proxies import proxy_to
from tests.support.waiting import eventually
from tests.tasks_app import factories
from workers_app.hint_relay import HintRelay
from workers_app.hub import WorkersHub

pytestmark = pytest.mark.postgresql_only("only PostgreSQL has notifications")

HOUR = 3600
LISTENERS = "FROM pg_stat_activity WHERE datname = current_database() AND application_name ^@ 'orbit listener'"


class Server(ExitStack):
    """A hub and a listener. It is also the socket of their one worker."""

    def __init__(self, tenant: factories.Tenant) -> None:
        super().__init__()
        self.tenant, self.frames, self.relay = tenant, [], HintRelay()
        self.pace = self.relay.pace
        self._loop = self.enter_context(closing(asyncio.new_event_loop()))
        thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        thread.start()
        self.callback(thread.join)
        self.callback(self._loop.call_soon_threadsafe, self._loop.stop)

    def run(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(60)

    def start(self, part) -> None:
        self.run(part.start())
        self.callback(lambda: self.run(part.stop()))

    def listen(self, name: str = "here") -> None:
        beat(owner := Owner(name), roles="workers")
        self.start(Listener(owner.incarnation, self.pace))

    def serve(self) -> None:
        hub = self.hub = WorkersHub(node_id="here", relay=self.relay, admit_claim=lambda _, then: then(), load=Load())
        self.start(hub)
        worker = self.run(self._connect(hub))
        self.callback(lambda: self.run(worker.lost()))
        eventually(lambda: hub.dispatcher._scheduler.suspended_queues() and hub._tail.has_read(""))
        eventually(lambda: self.pace.is_quiet and not hub._tick_timer._resumed.is_set())

    async def _connect(self, hub: WorkersHub):
        async def send(text: str) -> None:
            self.frames.append(json.loads(text))

        worker = hub.connect(principal=self.tenant.principal, address="", transport=AsyncMock(send=send))
        hello = {"type": "hello", "protocol": 1, "worker_name": "w", "capacity": 1, "start_on_offer": True}
        wanted = {"queues": [self.tenant.queue_id], "handlers": [{"handler": "h", "handler_version": "1"}]}
        worker.opened()
        await worker.received(json.dumps(hello | wanted))
        assert self.frames[0]["type"] == "welcome"
        return worker

    def expect(self, kind: str) -> dict:
        return eventually(lambda: [one for one in self.frames if one["type"] == kind], describe=lambda: self.frames)[0]

    def offered(self) -> str:
        return self.expect("offer")["task"]["task_id"]


@pytest.fixture
def server(tenant, settings, monkeypatch):
    """None of its fallbacks runs, unless the test shortens one."""
    settings.ORBIT = replace(settings.ORBIT, database_notify=True, scan_cycle_ms=HOUR * 1000)
    for name, value in {
        "workers_app.hub.WATCH_SECONDS": HOUR,
        "workers_app.hub.QUIET_TICK_SECONDS": HOUR,
        "workers_app.hub.TICK_SECONDS": 0.02,
        "workers_app.hub.WorkersHub._accept_in_cycle": lambda *_: None,
        "workers_app.poll_pace.ACTIVE_SECONDS": 0,
        "workers_app.poll_pace.LATE_SECONDS": HOUR,
        "workers_app.telemetry._pools": [],
        "tasks_app.runtime.hints.SILENCE_SECONDS": 0,
        "tasks_app.runtime.hints.WORK_SILENCE_SECONDS": 0,
        "orbit_project.serving.listener.announcer": hints.Announcer(),
        "orbit_project.serving.listener.PROBE_SECONDS": 0.1,
        "orbit_project.serving.listener.TRUST_SECONDS": HOUR,
        "orbit_project.serving.listener.RECONNECT_SECONDS": 0.05,
        "orbit_project.serving.listener.STOP_SECONDS": 60,
    }.items():
        monkeypatch.setattr(name, value)
    with Server(tenant) as server:
        yield server


def rows(sql: str) -> list:
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchall()


def test_a_task_and_its_cancellation_reach_a_quiet_server(server, tenant) -> None:
    server.listen()
    server.serve()

    assert (task_id := factories.submit(tenant, retry=factories.SAFE_AT_ONCE)) == server.offered()

    assert "started" in server.expect("offer")
    factories.cancel(tenant, task_id)
    assert server.expect("cancel")["reason"] == "REQUESTED"


def test_a_task_reaches_the_idle_worker_of_a_busy_server_before_its_tick(server, tenant, monkeypatch) -> None:
    server.listen()
    server.serve()
    monkeypatch.setattr("workers_app.event_tail.BUSY_EVENTS", 1)
    monkeypatch.setattr("workers_app.event_tail.LOOK_BACK_US", 60_000_000)
    monkeypatch.setattr("workers_app.hub.TICK_SECONDS", HOUR)
    factories.submit(tenant, delay_ms=HOUR * 1000)
    eventually(lambda: server.hub._tail.is_busy)

    assert factories.submit(tenant) == server.offered()


def test_a_freed_permit_reaches_a_quiet_server(server, tenant, monkeypatch) -> None:
    factories.change_queue(tenant, max_running=1)
    holder, waiting = factories.running(tenant), factories.submit(tenant)
    server.listen()
    monkeypatch.setattr("workers_app.poll_pace.DISTRUST_SECONDS", 0)  # It may still find these events.
    server.serve()

    factories.finish(holder)

    assert server.offered() == waiting


def test_a_server_notifies_another_through_its_listener(server, tenant, monkeypatch) -> None:
    server.listen()
    server.serve()
    monkeypatch.setattr("orbit_project.serving.listener.announcer", hints.announcer)
    with Server(tenant) as other:
        other.listen("there")
        eventually(lambda: other.pace.is_quiet and server.pace.is_quiet)

        assert factories.submit(tenant) == server.offered()


def test_a_task_without_a_notification_starts_and_polling_resumes(server, tenant, settings, monkeypatch) -> None:
    monkeypatch.setattr("workers_app.hub.WATCH_SECONDS", 0.1)
    server.listen()
    server.serve()
    settings.ORBIT = replace(settings.ORBIT, database_notify=False)

    assert factories.submit(tenant) == server.offered()
    assert not server.pace.is_quiet


def test_a_server_polls_while_its_listener_is_dead(server, tenant, monkeypatch) -> None:
    monkeypatch.setattr("orbit_project.serving.listener.RECONNECT_SECONDS", HOUR)
    server.listen()
    server.serve()

    assert rows(f"SELECT pg_terminate_backend(pid) {LISTENERS}")

    eventually(lambda: not server.pace.is_quiet)
    assert factories.submit(tenant) == server.offered()


def test_a_server_polls_while_its_listener_is_frozen_and_then_listens_again(server, tenant, monkeypatch) -> None:
    monkeypatch.setattr("orbit_project.serving.listener.TRUST_SECONDS", 0.5)
    monkeypatch.setattr("workers_app.hub.WATCH_SECONDS", 0.1)
    with proxy_to() as proxy:
        with monkeypatch.context() as patch:
            through_proxy = connection.settings_dict | {"HOST": proxy.host, "PORT": proxy.port}
            patch.setitem(connections.settings, "default", through_proxy)
            server.listen()
            eventually(lambda: server.pace.is_quiet)
        server.serve()

        proxy.refuse()
        proxy.silence()
        monkeypatch.setattr("workers_app.poll_pace.DISTRUST_SECONDS", 0)

        eventually(lambda: not server.pace.is_quiet)
        assert factories.submit(tenant) == server.offered()

        proxy.refuse(False)
        proxy.cut()
        eventually(lambda: server.pace.is_quiet)
        server.close()


def test_a_server_polls_beside_one_that_does_not_listen(server, tenant, settings) -> None:
    server.listen()
    server.serve()
    settings.ORBIT = replace(settings.ORBIT, database_notify=False)

    beat(Owner("old"), roles="api")

    eventually(lambda: not server.pace.is_quiet)
    assert factories.submit(tenant) == server.offered()
    Node.objects.filter(pk="old").update(state=NodeState.STOPPED)
    eventually(lambda: server.pace.is_quiet)


def test_nothing_listens_behind_pgbouncer(server, monkeypatch) -> None:
    direct = "postgresql://{USER}:{PASSWORD}@{HOST}:{PORT}/{NAME}".format(**connection.settings_dict)
    with (
        pgbouncer(direct, pool_size=1) as pooled,
        closing(connection.Database.connect(pooled)) as project,
        monkeypatch.context() as patch,
    ):
        through_pooler = connection.settings_dict | {"HOST": "127.0.0.1", "PORT": urlsplit(pooled).port}
        patch.setitem(connections.settings, "default", through_pooler)

        server.listen()

        eventually(lambda: "orbit-listener" not in {thread.name for thread in threading.enumerate()})
        assert project.execute("SELECT pg_listening_channels()").fetchall() == []
        assert not server.pace.is_quiet


def test_the_listener_borrows_from_the_pool_and_returns_no_listening_session(server) -> None:
    with pooling(6):
        [borrowed] = rows("SELECT pg_backend_pid()")
        server.listen()
        eventually(lambda: server.pace.is_quiet)
        assert borrowed in rows(f"SELECT pid {LISTENERS}")

        server.close()

        eventually(lambda: not rows(f"SELECT pid {LISTENERS}"))


def test_a_real_server_listens(orbit_server) -> None:
    with connect(orbit_server.site.database_url) as database:
        assert eventually(lambda: database.execute(f"SELECT pid {LISTENERS}").fetchall())


def test_a_failed_notification_does_not_fail_the_commit(server, tenant, monkeypatch) -> None:
    monkeypatch.setattr("tasks_app.databases.postgresql.base.CHANNEL", "")  # PostgreSQL refuses this name.

    assert [factories.submit(tenant)] == factories.claim_ids(tenant)


@pytest.mark.parametrize(
    ("notify", "limit", "listens"), [(True, None, True), (True, 6, True), (True, 3, False), (False, None, False)]
)
def test_a_server_listens_unless_that_is_off_or_its_pool_is_small(tenant, settings, notify, limit, listens) -> None:
    assert should_listen(replace(settings.ORBIT, database_notify=notify, database_connections=limit)) == listens
