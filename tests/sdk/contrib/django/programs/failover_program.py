"""A Django project whose connections become useless: `failover_program URL persistent|pool|checked-pool [TEST…]`.

It runs its own checks through a proxy, and needs only Django, the SDK and the database's driver.
"""

import signal
import socket
import sys
import threading
import time
import unittest
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from datetime import timedelta
from queue import SimpleQueue
from typing import Any
from unittest.mock import Mock, patch
from urllib.parse import unquote, urlsplit

import django
from django.conf import settings
from django.core.management import CommandError, call_command
from django.db import Error, connection, connections, transaction

from orbit_sdk import SubmitTask
from orbit_sdk.contract.idempotency_keys import new_outbox_key
from orbit_sdk.contrib.django.sharing.pooling import job_connection, release_connections
from orbit_sdk.tasks.database_waits import run_or_wait
from orbit_sdk.tasks.execution import attempt
from orbit_sdk.tasks.options import TaskOptions
from orbit_sdk.testing import orbit_in_memory
from orbit_sdk.worker.databases import drivers
from orbit_sdk.worker.databases.django_connections import fresh_connections
from orbit_sdk.worker.databases.guard import guard_connections, own_statements
from orbit_sdk.worker.handling.atomic import run_atomic_task
from orbit_sdk.worker.handling.context import Context, OfferedTask
from orbit_sdk.worker.outcomes import Suspended
from orbit_sdk.worker.running.background import in_background
from tests.support.mysql_proxy import MysqlProxy
from tests.support.postgres_proxy import PostgresProxy
from tests.support.waiting import eventually

SECONDS = 40
RESPONSE_SECONDS = 1
GUARD = "orbit_sdk.worker.databases.guard"
SHORTENED = {
    f"{GUARD}.RESPONSE_SECONDS": RESPONSE_SECONDS,
    f"{GUARD}.CHECK_SECONDS": 0,
    "orbit_sdk.contract.watchdog.RETRANSMISSIONS_MAX": 2,
    "orbit_sdk.contrib.django.relay.relay.FAILURE_SECONDS": 0.1,
    "orbit_sdk.contrib.django.worker.polling.FAILURE_SECONDS": 0.1,
    "orbit_sdk.contrib.django.server.discovery.HEARTBEAT_SECONDS": 0.1,
    "orbit_sdk.contrib.django.worker.database_watch.OUTAGE_SECONDS_MAX": 1,
}
WRITE = "UPDATE orbit_outbox_feedposition SET id = id"


def execute(sql: str, using: str = "default") -> None:
    with connections[using].cursor() as cursor:
        cursor.execute(sql)


def write() -> None:
    execute(WRITE)


def read() -> None:
    execute("SELECT 1")


def session_of_a_job(*, calls_project: bool = False) -> Any:
    def job() -> Any:
        with job_connection.borrowed():
            with own_statements():
                read()
            if calls_project:
                read()
            return connection.connection

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(job).result()


def new_context() -> Context:
    names = {"task_id": "a" * 32, "queue_id": "b" * 32, "handler": "h", "origin": f"{time.time()}:0"}
    return Context(attempt_id="c" * 32, fencing_token="1", task=OfferedTask({**names, "attempt": 1, "payload": None}))


class Slot(threading.Thread):
    """Runs functions as a worker's slot runs tasks."""

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self._calls: SimpleQueue[Any] = SimpleQueue()
        self.start()

    def run(self) -> None:
        for function, context, future in iter(self._calls.get, None):
            try:
                with fresh_connections(), attempt(context, (), {}, options=TaskOptions(), middleware=()):
                    result = function()
            except BaseException as error:
                future.set_exception(error)
            else:
                future.set_result(result)

    def __call__(self, function: Callable[[], object], context: Context | None = None) -> object:
        future: Future[object] = Future()
        self._calls.put((function, context or new_context(), future))
        return future.result(SECONDS)

    def close(self) -> None:
        self._calls.put(None)
        self.join(SECONDS)


class FailoverChecks(unittest.TestCase):
    def setUp(self) -> None:
        self.is_postgres = connection.vendor == "postgresql"
        direct, self.database = connections.settings["direct"], connections.settings["default"]
        self.is_pooled = "pool" in self.database["OPTIONS"]
        if self.is_pooled:
            self.addCleanup(connection.close_pool)
        self.orbit = self.enterContext(orbit_in_memory())
        self.orbit.create_queue("work")
        self.slot = self.enterContext(closing(Slot()))
        proxy = (PostgresProxy if self.is_postgres else MysqlProxy)(direct["HOST"], direct["PORT"])
        self.proxy = self.enterContext(proxy)
        self.database["PORT"] = proxy.port

    @contextmanager
    def opening_read_only(self) -> Iterator[None]:
        """The connections that are opened during the block stay read-only."""
        if not self.is_postgres:
            with patch.dict(self.database["OPTIONS"], init_command="SET SESSION TRANSACTION READ ONLY"):
                yield
            return
        change = f'ALTER DATABASE "{self.database["NAME"]}" SET default_transaction_read_only ='
        execute(f"{change} on", "direct")
        try:
            yield
        finally:
            execute(f"{change} off", "direct")

    def enqueue(self) -> Callable[[], bool]:
        """Returns a function that tells whether the entry is sent."""
        from orbit_sdk.contrib.django.outbox import entries

        with transaction.atomic("direct"):
            entry = entries.submit(new_outbox_key(), SubmitTask("work", "h", 1), using="direct")
        return type(entry).objects.using("direct").filter(pk=entry.pk, state="SENT").exists

    def start_relay(self) -> None:
        from orbit_sdk.contrib.django.relay.relay import Relay

        self.enterContext(in_background(Relay(self.orbit).run, join_seconds=SECONDS))

    def test_the_relay_leaves_a_silent_connection_and_says_so(self) -> None:
        self.start_relay()
        eventually(self.enqueue(), SECONDS)
        with self.assertLogs("orbit_sdk") as logs:
            self.proxy.silence()
            eventually(self.enqueue(), SECONDS)
        self.assertIn("did not respond", str(logs.output))

    def test_the_relay_leaves_a_read_only_connection(self) -> None:
        is_sent = self.enqueue()
        with self.opening_read_only(), self.assertLogs("orbit_sdk.outbox", "ERROR") as logs:
            self.start_relay()
            eventually(lambda: logs.output, SECONDS)
        eventually(is_sent, SECONDS)

    def test_a_polling_job_leaves_read_only_and_silent_connections(self) -> None:
        from orbit_sdk.contrib.django.sharing.pooling import release_pooled_connections
        from orbit_sdk.contrib.django.worker.polling import poll

        writes = []

        def check() -> float:
            write()
            writes.append(1)
            return 0.05

        def job(stopping: threading.Event) -> None:
            poll(stopping, check, "write", release=release_pooled_connections)

        with self.opening_read_only(), self.assertLogs("orbit_sdk.tasks", "ERROR") as logs:
            self.enterContext(in_background(job, join_seconds=SECONDS))
            eventually(lambda: logs.output, SECONDS)
        eventually(lambda: writes, SECONDS)
        self.proxy.silence()
        writes.clear()
        eventually(lambda: len(writes) > 1, SECONDS)

    def test_a_connection_that_dies_just_after_a_commit_is_replaced(self) -> None:
        def job() -> None:
            guard_connections()
            with self.assertRaises(Error), own_statements():
                transaction.set_autocommit(False)  # These are the steps of `atomic()`.
                write()
                transaction.commit()
                self.proxy.cut()
                transaction.set_autocommit(True)
                read()
            release_connections()
            with closing(connection), own_statements():
                write()

        with ThreadPoolExecutor(1) as thread:
            thread.submit(job).result()

    def share_a_connection(self) -> None:
        if self.is_pooled:
            self.skipTest("a pool shares its connections itself")
        guard_connections()
        self.enterContext(patch(f"{GUARD}.RESPONSE_SECONDS", SECONDS))
        self.enterContext(patch("orbit_sdk.worker.databases.sharing.AGE_SECONDS_MAX", 3600))
        job_connection.close()
        self.addCleanup(job_connection.close)

    def test_jobs_share_one_connection_but_do_not_depend_on_each_other(self) -> None:
        self.share_a_connection()
        shared = session_of_a_job()
        with job_connection.borrowed():
            assert drivers.is_closed(session_of_a_job())
            with job_connection.returned():
                assert session_of_a_job() is shared
        assert session_of_a_job() is shared
        job_connection.close()
        assert drivers.is_closed(shared)

    def test_jobs_share_no_connection_that_is_closed_old_or_used_by_the_project(self) -> None:
        self.share_a_connection()
        closed = session_of_a_job()
        self.proxy.cut()
        eventually(lambda: drivers.may_be_closed(drivers.descriptor_of(closed)), SECONDS)
        assert session_of_a_job() is not closed
        assert drivers.is_closed(session_of_a_job(calls_project=True))
        with patch("orbit_sdk.worker.databases.sharing.AGE_SECONDS_MAX", 0):
            assert session_of_a_job() is not session_of_a_job()

    def test_a_nodes_address_is_published_after_its_connection_fell_silent(self) -> None:
        from orbit_sdk.contrib.django.server.discovery import published
        from orbit_sdk.contrib.django.server.models import NodeAddress
        from orbit_sdk.contrib.django.server.options import node_options

        silenced: list[int] = []

        def is_ready() -> bool:
            if not silenced:
                read()
                silenced.append(self.proxy.silence())
            return True

        node = node_options({"NODE": {}})
        assert node is not None
        with published(node, "http://node.invalid", is_ready), closing(self.proxy):
            eventually(NodeAddress.objects.using("direct").exists, SECONDS)

    def test_a_blocked_address_write_does_not_block_the_exit(self) -> None:
        from orbit_sdk.contrib.django.server import discovery
        from orbit_sdk.contrib.django.server.options import node_options

        writers, released = SimpleQueue(), threading.Event()

        def write_slowly(*args, **kwargs):
            writers.put(threading.current_thread())
            released.wait(SECONDS)

        with patch.multiple(discovery, EXPIRY=timedelta(0), HEARTBEAT_SECONDS=0, _write=write_slowly):
            with discovery.published(node_options({"NODE": {}}), "http://node.invalid", lambda: True):
                thread = writers.get(timeout=SECONDS)
            assert thread.is_alive()
            released.set()
            thread.join()

    def test_a_task_gets_no_read_only_silent_or_closed_connection(self) -> None:
        with self.opening_read_only(), patch(f"{GUARD}.TASK_WAIT_SECONDS", 0):
            self.slot(read)
        self.slot(write)
        self.proxy.silence()
        self.slot(write)
        self.proxy.cut()
        self.slot(write)

    def test_a_busy_slot_keeps_its_connection_without_further_statements(self) -> None:
        if self.is_pooled:
            self.skipTest("a pool connects in the background")
        with patch(f"{GUARD}.CHECK_SECONDS", 600):
            self.slot(write)
            before = self.proxy.round_trips
            self.slot(write)
        self.assertEqual(self.proxy.round_trips, before + 1)

    def test_a_tasks_long_query_is_not_cut(self) -> None:
        sleep = f"SELECT {'pg_sleep' if self.is_postgres else 'SLEEP'}({2 * RESPONSE_SECONDS})"
        self.slot(lambda: run_atomic_task(new_context(), True, lambda: execute(sleep)))

    def test_a_tasks_query_fails_once_the_servers_machine_is_gone(self) -> None:
        def task() -> None:
            read()
            self.proxy.silence(drops_packets=True)
            read()

        self.assertRaises(Error, self.slot, task)
        self.slot(write)

    def test_a_task_waits_for_a_database_that_refuses_connections(self) -> None:
        self.proxy.refuse()
        threading.Timer(0.5, self.proxy.refuse, [False]).start()
        self.slot(write)

    def test_after_one_refused_write_tasks_wait_for_a_writable_database(self) -> None:
        if not self.is_postgres or self.is_pooled:
            self.skipTest("a pool does not wait, and MariaDB can be read-only only for all tests at once")
        with ThreadPoolExecutor(1) as thread, self.opening_read_only():
            with patch(f"{GUARD}.TASK_WAIT_SECONDS", 0):
                self.assertRaises(Error, self.slot, write)
            before = self.proxy.round_trips
            waiting = thread.submit(self.slot, write)
            eventually(lambda: self.proxy.round_trips > before, SECONDS)
        waiting.result()

    def test_a_canceled_task_gives_up_on_a_server_that_is_silent_while_connecting(self) -> None:
        if self.is_pooled:
            self.skipTest("a pool has its own timeout")
        self.database["PORT"] = self.enterContext(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
        context = new_context()
        context._cancellation.reason = "REQUESTED"
        self.assertRaises(Error, self.slot, write, context)

    def test_atomic_work_waits_instead_of_failing(self) -> None:
        def task() -> object:
            return run_atomic_task(new_context(), True, lambda: "done")

        def silenced() -> object:
            read()
            self.proxy.silence()
            return task()

        with self.opening_read_only():
            self.assertRaises(Suspended, self.slot, task)
        self.assertEqual(self.slot(task), "done")
        self.assertRaises(Suspended, self.slot, silenced)
        self.assertEqual(self.slot(task), "done")

    def test_atomic_work_waits_if_an_outage_interrupts_it(self) -> None:
        def run(function: Callable[[], object]) -> object:
            return self.slot(lambda: run_atomic_task(new_context(), True, function))

        def disconnected() -> None:
            self.proxy.refuse()
            self.proxy.cut()
            write()

        def demoted() -> None:
            execute("SET TRANSACTION READ ONLY")
            write()

        if self.is_postgres:
            self.assertRaises(Error, run, demoted)
            with patch("orbit_sdk.worker.databases.drivers.is_read_only", return_value=True):
                self.assertRaises(Suspended, run, demoted)
        self.assertRaises(Suspended, run, disconnected)

    def run_safe_task(self, function: Callable[[], object]) -> object:
        context = new_context()
        context._publisher = Mock(**{"client.get_task.return_value.retry": {"mode": "SAFE"}})
        return self.slot(lambda: run_or_wait(context, TaskOptions(), function), context)

    def test_a_safe_task_is_suspended_by_a_read_only_database(self) -> None:
        with self.opening_read_only(), patch(f"{GUARD}.TASK_WAIT_SECONDS", 0):
            self.assertRaises(Suspended, self.run_safe_task, write)
        self.run_safe_task(write)

    def test_a_tasks_own_errors_do_not_suspend_it(self) -> None:
        def write_read_only(alias: str) -> None:
            with transaction.atomic(alias):
                execute("SET TRANSACTION READ ONLY", alias)
                execute(WRITE, alias)

        kill = "SELECT pg_terminate_backend(pg_backend_pid())" if self.is_postgres else "KILL CONNECTION_ID()"
        self.assertRaises(Error, self.run_safe_task, lambda: write_read_only("default"))
        self.assertRaises(Error, self.run_safe_task, lambda: write_read_only("direct"))
        self.assertRaises(Error, self.run_safe_task, lambda: execute(kill))

    def test_a_pool_timeout_suspends_a_task_but_an_exhausted_pool_grows(self) -> None:
        def use_two() -> None:
            read()
            with ThreadPoolExecutor(1) as thread:
                thread.submit(read).result()

        if not self.is_pooled:
            self.skipTest("it needs a pool")
        self.enterContext(patch.dict(self.database["OPTIONS"], pool={"min_size": 1, "timeout": 1}))
        self.proxy.refuse()
        self.assertRaises(Suspended, self.run_safe_task, write)
        self.assertRaises(Suspended, self.slot, lambda: run_atomic_task(new_context(), True, write))
        self.proxy.refuse(False)
        connection.pool.wait(SECONDS)
        self.run_safe_task(use_two)

    def test_sigterm_stops_a_relay_whose_connections_are_silent(self) -> None:
        def terminate() -> None:
            try:
                with closing(connections["direct"]):
                    eventually(self.enqueue(), SECONDS)
                with self.assertLogs("orbit_sdk", "WARNING") as logs:
                    eventually(lambda: self.proxy.silence() and logs.output, SECONDS)
            finally:
                signal.raise_signal(signal.SIGTERM)

        self.addCleanup(connection.close)
        self.enterContext(patch("orbit_sdk.contrib.django.worker.database_watch.OUTAGE_SECONDS_MAX", 600))
        with ThreadPoolExecutor(1) as thread:
            terminated = thread.submit(terminate)
            call_command("orbit_outbox_relay")
        terminated.result()

    def test_a_relay_exits_if_its_database_stays_read_only(self) -> None:
        self.enqueue()
        with self.opening_read_only(), self.assertRaisesRegex(CommandError, "read-only"):
            self.slot(lambda: call_command("orbit_outbox_relay"))


def set_up(url: str, mode: str) -> None:
    parts = urlsplit(url)
    direct = {"ENGINE": f"django.db.backends.{parts.scheme}", "NAME": parts.path[1:], "USER": parts.username}
    direct |= {"PASSWORD": unquote(parts.password or "")}
    address = {"HOST": parts.hostname, "PORT": parts.port}
    modes: dict[str, dict[str, object]] = {
        "persistent": {"CONN_MAX_AGE": 600},
        "pool": {"OPTIONS": {"pool": True}},
        "checked-pool": {"OPTIONS": {"pool": True}, "CONN_HEALTH_CHECKS": True},
    }
    settings.configure(
        INSTALLED_APPS=["orbit_sdk.contrib.django"],
        DATABASES={"default": {**direct, **address, **modes[mode]}, "direct": {**direct, **address}},
        SECRET_KEY="a key for this test, with more than 32 characters",
        USE_TZ=True,
    )
    django.setup()
    call_command("migrate", database="direct", verbosity=0)
    for name, value in SHORTENED.items():
        patch(name, value).start()


if __name__ == "__main__":
    set_up(*sys.argv[1:3])
    unittest.main(argv=[sys.argv[0], *sys.argv[3:]])
