"""A Django project that counts the queries and connections of its tasks: `cost_program URL`.

Each attempt runs as in a worker: in a pool thread, with its own context, and with connections reset around it.
"""

import copy
import sys
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any
from unittest.mock import patch

from django.conf import settings
from django.db import DatabaseError, connections, transaction
from django.db.backends.signals import connection_created
from django.utils import timezone

from orbit_sdk.contract.idempotency_keys import new_outbox_key
from orbit_sdk.testing import InMemoryOrbit
from orbit_sdk.worker.databases.django_connections import fresh_connections
from orbit_sdk.worker.handling.handlers import Handlers
from tests.sdk.contrib.django.programs.database_program import ALIAS, as_if_decorated, set_up

opened: list[Any] = []
queries: list[str] = []
seen: list[Any] = []


def count_connection(connection: Any, **kwargs: Any) -> None:
    opened.append(connection)
    if count_query not in connection.execute_wrappers:
        connection.execute_wrappers.append(count_query)


def count_query(execute: Any, sql: str, *arguments: Any) -> Any:
    if "orbit_outbox" in sql:
        queries.append(sql)
    return execute(sql, *arguments)


@contextmanager
def note_arguments(context: Any) -> Any:
    context.log.debug("%s %s", context.task_result.id, context.task_result.args)
    yield


def enqueue_of(result: Any) -> tuple[Any, ...]:
    task = result.task
    return result.enqueued_at, task.queue_name, task.run_after, task.retry, task.key, task.resource_key, task.priority


def write() -> None:
    from orbit_sdk.contrib.django.models import FeedPosition

    FeedPosition.objects.create(cursor="written")


def plain(context: Any) -> None:
    seen.append(context.task_result)


async def plain_async(context: Any) -> None:
    seen.append(context.task_result)


def reads(context: Any) -> None:
    seen.append(enqueue_of(context.task_result))


async def reads_async(context: Any) -> None:
    seen.append(enqueue_of(context.task_result))


def reads_in_a_transaction(context: Any) -> None:
    with transaction.atomic(using=ALIAS):
        write()
        reads(context)


def reads_in_a_broken_transaction(context: Any) -> None:
    with transaction.atomic(using=ALIAS):
        with suppress(DatabaseError), transaction.atomic(using=ALIAS, savepoint=False):
            connections[ALIAS].cursor().execute("SELECT * FROM missing")
        reads(context)


def writes(context: Any) -> None:
    write()
    seen.append(connections[ALIAS].connection)


def writes_and_loses_its_connection(context: Any) -> None:
    writes(context)
    connection = connections[ALIAS]
    kill = "KILL CONNECTION_ID()" if connection.vendor == "mysql" else "SELECT pg_terminate_backend(pg_backend_pid())"
    with suppress(connection.Database.OperationalError):
        connection.connection.cursor().execute(kill)  # Django does not notice, as when an idle session is ended.


class CostChecks(unittest.TestCase):
    def setUp(self) -> None:
        self.orbit = InMemoryOrbit(queues=["default", "other"])
        self.thread = self.enterContext(ThreadPoolExecutor(1))
        self.addCleanup(self.thread.submit, connections.close_all)

    def run_task(self, function: Any, count: int = 1) -> tuple[Any, ...]:
        """Enqueue and run the function, and return what its last result must say about the enqueue."""
        from orbit_sdk.contrib.django import task
        from orbit_sdk.contrib.django.relay import Relay
        from orbit_sdk.contrib.django.worker.execution import register_task

        defined, handlers = task(function, takes_context=True), Handlers()
        register_task(handlers, defined, "default")
        options = {"queue_name": "other", "run_after": timezone.now() - timedelta(hours=1), "retry": 3, "priority": 7}
        for _ in range(count):
            enqueued = defined.using(**options, key=f"own-{new_outbox_key()}", resource_key="account").enqueue()
        Relay(self.orbit).run_once()
        for counted in (opened, queries, seen):
            counted.clear()
        for _ in range(count):
            self.thread.submit(self.run_attempt, handlers).result()
        return enqueue_of(enqueued)

    def run_attempt(self, handlers: Handlers) -> None:
        with fresh_connections():
            self.orbit.run_pending(handlers, limit=1)

    def test_a_task_that_does_not_use_the_database_costs_no_query_and_no_connection(self) -> None:
        for function in (plain, plain_async):
            with self.subTest(function.__name__):
                self.run_task(function, count=3)
                self.assertEqual([result.status for result in seen], ["SUCCESSFUL"] * 3)
                self.assertEqual((queries, opened), ([], []))

    def test_the_values_of_the_enqueue_cost_one_query_wherever_they_are_read(self) -> None:
        for function in (reads, reads_async, reads_in_a_transaction, reads_in_a_broken_transaction):
            with self.subTest(function.__name__):
                self.assertEqual([self.run_task(function)], seen)
                self.assertLessEqual(sum("outboxentry" in sql for sql in queries), 1)
                self.assertEqual([one.connection for one in opened], [None] * len(opened))

    def test_receivers_read_the_values_of_the_enqueue(self) -> None:
        from django.tasks.signals import task_finished, task_started

        received = []

        def receive(task_result: Any, **kwargs: Any) -> None:
            received.append(enqueue_of(task_result))

        async def receive_async(task_result: Any, **kwargs: Any) -> None:
            receive(task_result)

        for signal, receiver in ((task_started, receive), (task_started, receive_async), (task_finished, receive)):
            with self.subTest(receiver.__name__):
                received.clear()
                signal.connect(receiver)
                expected = self.run_task(plain)
                signal.disconnect(receiver)
                self.assertEqual((received, len(queries), len(opened)), ([expected], 1, 1))

    def test_a_result_can_be_copied_and_compared_before_its_first_read(self) -> None:
        for duplicate in (copy.copy, copy.deepcopy):
            with self.subTest(duplicate.__name__):
                expected = self.run_task(plain)
                with as_if_decorated(plain):
                    copied = duplicate(seen[0])
                self.assertEqual((enqueue_of(copied), copied), (expected, seen[0]))
                self.assertFalse(hasattr(seen[0].task, "missing"))

    def test_connections_of_tasks_follow_conn_max_age(self) -> None:
        self.run_task(writes)  # Once per thread, Django 6.1 opens an extra connection to tell MySQL from MariaDB.
        for max_age, expected in ((0, 3), (60, 1)):
            with self.subTest(max_age):
                connections.settings[ALIAS]["CONN_MAX_AGE"] = max_age
                self.addCleanup(connections.settings[ALIAS].update, CONN_MAX_AGE=0)
                self.run_task(writes, count=3)
                self.assertEqual((len(opened), len({id(one) for one in seen})), (expected, expected))

    def test_a_health_check_replaces_a_connection_that_was_lost_between_tasks(self) -> None:
        if connections[ALIAS].vendor == "sqlite":
            self.skipTest("SQLite has no server that could end a session")
        with patch.dict(connections.settings[ALIAS], CONN_MAX_AGE=600, CONN_HEALTH_CHECKS=True):
            self.run_task(writes_and_loses_its_connection, count=3)
        self.assertEqual(len(seen), 3)


if __name__ == "__main__":
    set_up(*sys.argv[1:])
    options = {"MIDDLEWARE": [note_arguments]}
    backend = "orbit_sdk.contrib.django.OrbitBackend"
    settings.TASKS = {"default": {"BACKEND": backend, "QUEUES": ["default", "other"], "OPTIONS": options}}
    connection_created.connect(count_connection)
    unittest.main(argv=sys.argv[:1])
