"""A Django project whose outbox is routed to a second database: `database_program URL [ISOLATION_LEVEL]`.

It runs its own checks with real transactions, and needs only Django, the SDK and the database's driver.
"""

import sys
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from io import StringIO
from typing import Any
from unittest import mock
from urllib.parse import unquote, urlsplit

import django
from django.conf import settings
from django.core.management import call_command
from django.db import connections, transaction
from django.db.migrations.executor import MigrationExecutor
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from orbit_sdk import App, Config, Debounce, SubmitTask
from orbit_sdk.contract.idempotency_keys import new_outbox_key
from orbit_sdk.testing import orbit_in_memory

ALIAS = "outbox"
WAIT_SECONDS = 30


class WriteRouter:
    """Routes only writes and migrations, so an unrouted read fails: the default database has no outbox table."""

    def db_for_write(self, model: Any, **hints: Any) -> str:
        return ALIAS

    def allow_migrate(self, db: str, app_label: str, **hints: Any) -> bool:
        return db == ALIAS


def as_if_decorated(function: Any) -> Any:
    """Bind the function's name to a task, as `@task` does. Django 6.1 copies and pickles a task by that name."""
    from orbit_sdk.contrib.django import task

    if django.VERSION < (6, 1):
        return nullcontext()  # Earlier versions pickle the function itself, by that name.
    return mock.patch.object(sys.modules[function.__module__], function.__name__, task(function, takes_context=True))


def set_up(url: str, isolation_level: str | None = None) -> None:
    parts = urlsplit(url)
    database: dict[str, Any] = {"NAME": unquote(parts.path[1:]), "OPTIONS": {"timeout": WAIT_SECONDS}}
    if parts.scheme != "sqlite":
        database |= {"HOST": parts.hostname, "PORT": parts.port or "", "USER": parts.username}
        database["PASSWORD"] = unquote(parts.password or "")
        database["OPTIONS"] = {"isolation_level": isolation_level} if isolation_level else {}
    database["ENGINE"] = f"django.db.backends.{parts.scheme.replace('sqlite', 'sqlite3')}"
    settings.configure(
        INSTALLED_APPS=["orbit_sdk.contrib.django"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}, ALIAS: database},
        DATABASE_ROUTERS=[WriteRouter()],
        USE_TZ=True,
    )
    django.setup()
    call_command("migrate", database=ALIAS, verbosity=0)


def task(payload: object = 1) -> SubmitTask:
    return SubmitTask("work", "h", payload)


class OutboxChecks(unittest.TestCase):
    def setUp(self) -> None:
        from orbit_sdk.contrib.django import models
        from orbit_sdk.contrib.django.outbox import entries

        self.outbox, self.model = entries, models.OutboxEntry
        self.entries = self.model.objects.using(ALIAS)
        self.entries.all().delete()

    def overlap(self, second_task: SubmitTask, *, commit: bool) -> tuple[Any, Any]:
        """Submit one key in two transactions. The first ends only when the second has begun its INSERT."""
        inserting = threading.Event()

        def announce(execute: Any, sql: str, *arguments: Any) -> Any:
            if sql.startswith("INSERT"):
                inserting.set()
            return execute(sql, *arguments)

        def second() -> Any:
            entry = None
            try:
                with connections[ALIAS].execute_wrapper(announce), transaction.atomic(using=ALIAS):
                    with suppress(self.outbox.OutboxConflict):
                        entry = self.outbox.submit("shared", second_task)
                    self.outbox.submit("afterwards", task())
            finally:
                connections[ALIAS].close()
            return entry

        with ThreadPoolExecutor(1) as pool:
            with transaction.atomic(using=ALIAS):
                first = self.outbox.submit("shared", task())
                future = pool.submit(second)
                self.assertTrue(inserting.wait(WAIT_SECONDS))
                transaction.set_rollback(not commit, using=ALIAS)
            entry = future.result(WAIT_SECONDS)
        self.assertEqual(sorted(self.entries.values_list("key", flat=True)), ["afterwards", "shared"])
        return first, entry

    def test_an_overlapping_transaction_gets_the_same_entry(self) -> None:
        first, second = self.overlap(task(), commit=True)
        self.assertEqual((second.pk, second.created_at), (first.pk, first.created_at))

    def test_an_overlapping_transaction_with_other_content_gets_a_conflict(self) -> None:
        self.assertIsNone(self.overlap(task(2), commit=True)[1])

    def test_the_key_is_free_if_the_first_transaction_rolls_back(self) -> None:
        _, second = self.overlap(task(2), commit=False)
        self.assertEqual(self.entries.get(key="shared").request, second.request)

    def test_a_generated_key_costs_no_lookup(self) -> None:
        with CaptureQueriesContext(connections[ALIAS]) as statements:
            self.outbox.add(new_outbox_key(), task(), is_new=True)
        commands = [statement["sql"].split()[0] for statement in statements]
        # MySQL's INSERT cannot return the entry's time, so a SELECT reads the clock. It touches no table.
        can_return = connections[ALIAS].features.can_return_columns_from_insert
        self.assertEqual(commands, ["INSERT"] if can_return else ["SELECT", "INSERT"])
        self.assertNotIn("FROM", statements[0]["sql"].split())

    def test_many_calls_are_written_whatever_their_total_size(self) -> None:
        echo = App(Config(outbox=True)).task(name="echo", key=lambda number, text: f"k{number}")(lambda number, text: 0)
        calls = [((number, "'é" * 60_000 if number < 10 else ""), {}) for number in range(10_000)]

        first, again = echo.enqueue_many(calls[:5]), echo.enqueue_many(calls)

        self.assertEqual([handle.id for handle in again[:5]], [handle.id for handle in first])
        self.assertEqual([handle.deduplicated for handle in again[4:6]], [True, False])
        self.assertEqual(self.entries.count(), 10_000)

    def test_many_calls_share_keys_with_an_overlapping_transaction(self) -> None:
        echo = App(Config(outbox=True)).task(name="echo", key=lambda number: f"k{number}")(lambda number: 0)
        writing = threading.Event()

        def announce(execute: Any, sql: str, *arguments: Any) -> Any:
            if sql.startswith(("INSERT", "UPDATE")):
                writing.set()
            return execute(sql, *arguments)

        def second() -> list[bool]:
            try:
                with connections[ALIAS].execute_wrapper(announce):
                    return [handle.deduplicated for handle in echo.enqueue_many([((n,), {}) for n in range(3)])]
            finally:
                connections[ALIAS].close()

        with ThreadPoolExecutor(1) as pool:
            with transaction.atomic(using=ALIAS):
                echo.delay(1)
                future = pool.submit(second)
                self.assertTrue(writing.wait(WAIT_SECONDS))
            self.assertEqual(future.result(WAIT_SECONDS), [False, True, False])
        self.assertEqual(self.entries.count(), 3)

    def test_many_calls_with_the_same_keys_in_opposite_order_do_not_deadlock(self) -> None:
        if connections[ALIAS].vendor == "sqlite":
            self.skipTest("SQLite has one writer at a time")
        echo = App(Config(outbox=True)).task(name="echo", key=lambda number: f"k{number}")(lambda number: 0)
        calls = [((number,), {}) for number in range(3000)]
        both_inserting = threading.Barrier(2, timeout=WAIT_SECONDS)

        def enqueue(direction: int) -> list[Any]:
            has_met = threading.Event()

            def meet(execute: Any, sql: str, *arguments: Any) -> Any:
                if sql.startswith("INSERT") and not has_met.is_set():
                    both_inserting.wait()
                    has_met.set()
                return execute(sql, *arguments)

            try:
                with connections[ALIAS].execute_wrapper(meet):
                    return echo.enqueue_many(calls[::direction])
            finally:
                connections[ALIAS].close()

        with ThreadPoolExecutor(2) as pool:
            forward, backward = pool.map(enqueue, (1, -1))

        self.assertEqual([handle.id for handle in forward], [handle.id for handle in reversed(backward)])
        self.assertEqual(self.entries.count(), 3000)

    def test_many_calls_with_keys_are_sent_in_order_and_the_last_of_a_burst_wins(self) -> None:
        app = App(Config(outbox=True))
        echo = app.task(name="echo", key=lambda number: f"k{number}")(lambda number: 0)
        save = app.task(name="save", key=lambda number: f"s{number}", debounce=Debounce("doc", 60))(lambda number: 0)
        calls = [((number,), {}) for number in range(40)]
        echoes, saves = echo.enqueue_many(calls), save.enqueue_many(calls)

        with orbit_in_memory() as orbit:
            call_command("orbit_outbox_relay", "--once", stdout=StringIO())

            newest_first = [row.task_id for row in orbit.list_tasks(handler="echo")]
            self.assertEqual(newest_first[::-1], [handle.task_id for handle in echoes])
            self.assertEqual([handle.state for handle in saves], ["CANCELED"] * 39 + ["SCHEDULED"])

    def test_commands_follow_the_router(self) -> None:
        echo = App(Config(outbox=True)).task(name="echo")(lambda: 0)
        with orbit_in_memory() as orbit:
            with transaction.atomic(using=ALIAS):
                canceled, signaled = echo.delay(), echo.delay()
                canceled.cancel()
                signaled.signal("approved", {"by": "ada"})
            call_command("orbit_outbox_relay", "--once", stdout=StringIO())

            self.assertEqual(canceled.state, "CANCELED")
            self.assertEqual([step.result for step in orbit.task_steps(signaled.task_id)], [{"by": "ada"}])

    def test_the_relay_follows_the_router(self) -> None:
        self.outbox.add("k", task())
        with orbit_in_memory():
            call_command("orbit_outbox_relay", "--once", stdout=StringIO())
        self.assertEqual(self.entries.get().state, "SENT")

    def test_the_relay_records_a_batch_with_one_statement_and_polls_with_one(self) -> None:
        from orbit_sdk.contrib.django.relay import Relay

        self.outbox.add("sent", task())
        self.outbox.add("refused", SubmitTask("work", "h", None, priority=99))
        for number in range(3):
            self.outbox.add(f"small{number}", SubmitTask("small", "h", None))
        with orbit_in_memory() as orbit:
            orbit.create_queue("small", max_unfinished=1)
            relay = Relay(orbit)
            relay._table.sender()  # It reads the outbox's identity only once a minute.
            with CaptureQueriesContext(connections[ALIAS]) as first:
                relay.run_once()
            states = list(self.entries.order_by("id").values_list("state", "attempts"))
            self.entries.filter(state="PENDING").delete()
            with CaptureQueriesContext(connections[ALIAS]) as second:
                Relay(orbit).run_once()

        # A relay checks the schema when it starts, and then only every few seconds.
        batch, idle = ([one for one in run if "django_migrations" not in one["sql"]] for run in (first, second))
        self.assertEqual(states, [("SENT", 0), ("REFUSED", 0), ("SENT", 0), ("PENDING", 1), ("PENDING", 1)])
        self.assertEqual([query["sql"].split()[0] for query in batch].count("UPDATE"), 1)
        self.assertLessEqual(len(batch), 3)
        self.assertEqual(len(idle), 1)

    def test_keys_that_the_collation_takes_for_equal_have_their_own_turns_and_bursts(self) -> None:
        from orbit_sdk.contrib.django.relay import Relay

        app = App(Config(outbox=True))
        flood = app.task(name="flood", fairness_key="aa")(lambda: 0)
        save = app.task(name="save", fairness_key="AA", debounce=Debounce(lambda doc: doc, 60))(lambda doc: 0)
        flood.enqueue_many([((), {})] * 100)
        handles = [save.delay(doc) for doc in ("aa", "aa", "AA", "å")]

        with orbit_in_memory() as orbit:
            Relay(orbit).run_once()
            states = [handle.state for handle in handles]

        self.assertEqual(states, ["CANCELED", "SCHEDULED", "SCHEDULED", "SCHEDULED"])

    def test_a_burst_entry_that_commits_late_does_not_replace_a_newer_one(self) -> None:
        from orbit_sdk.contrib.django.relay import Relay

        if connections[ALIAS].vendor == "sqlite":
            self.skipTest("SQLite has one writer at a time")
        save = App(Config(outbox=True)).task(name="save", debounce=Debounce("doc", 60))(lambda: 0)

        def enqueue_and_send() -> Any:
            try:
                handle = save.delay()
                Relay(orbit).run_once()
                return handle
            finally:
                connections[ALIAS].close()

        with orbit_in_memory() as orbit, ThreadPoolExecutor(1) as pool:
            with transaction.atomic(using=ALIAS):
                older = save.delay()
                newer = pool.submit(enqueue_and_send).result(WAIT_SECONDS)
            Relay(orbit).run_once()

            self.assertEqual((older.state, newer.state), ("CANCELED", "SCHEDULED"))

    def test_a_locked_entry_does_not_keep_its_batch_locked(self) -> None:
        from orbit_sdk.contrib.django.relay.relay import ProjectTable

        if not connections[ALIAS].features.has_select_for_update_skip_locked:
            self.skipTest("the database has no row locks to skip")
        first, locked, last = (self.outbox.add(key, task()).pk for key in "abc")
        waiting = threading.Event()

        def announce(execute: Any, sql: str, *arguments: Any) -> Any:
            if sql.startswith("UPDATE") and f"IN ({locked})" in sql:
                waiting.set()
            return execute(sql, *arguments)

        def record() -> None:
            try:
                with connections[ALIAS].execute_wrapper(announce):
                    ProjectTable(ALIAS, "").record_outcomes(
                        {pk: {"attempts": 7} for pk in (first, locked, last)}, tombstones=()
                    )
            finally:
                connections[ALIAS].close()

        with ThreadPoolExecutor(1) as pool:
            with transaction.atomic(using=ALIAS):
                self.outbox.add("uncommitted", task(), is_new=True)
                self.entries.filter(pk=locked).update(priority=1)
                future = pool.submit(record)
                self.assertTrue(waiting.wait(WAIT_SECONDS))
                self.entries.filter(pk=first).update(priority=1)
            future.result(WAIT_SECONDS)
        self.assertEqual(self.entries.filter(attempts=7).count(), 3)

    def test_results_are_found_in_any_collation_and_reads_use_indexes(self) -> None:
        from orbit_sdk.contract.outbox.table import BY_AGE, BY_PRIORITY

        connection = connections[ALIAS]
        table = self.model._meta.db_table
        if connection.vendor == "mysql":
            danish = "CONVERT TO CHARACTER SET utf8mb4 COLLATE utf8mb4_danish_ci"
            connection.cursor().execute(f"ALTER TABLE {table} {danish}")
        keys = [f"k{number}" for number in range(1000)]
        with transaction.atomic(using=ALIAS):
            for key in keys:
                self.outbox.add(key, task(), is_new=True)
        connection.cursor().execute(f"ANALYZE {'TABLE' if connection.vendor == 'mysql' else ''} {table}")

        with CaptureQueriesContext(connection) as statements:
            missing = [key for key in keys if self.outbox.find(self.outbox.reference_of(key)) is None]
            due = self.entries.filter(state="PENDING", destination="", next_attempt_at__lte=timezone.now())
            for order in (BY_PRIORITY, BY_AGE):
                list(due.order_by(*order)[:32])

        self.assertEqual(missing, [])
        traditional = connection.vendor == "mysql" and not connection.mysql_is_mariadb
        prefix = connection.ops.explain_query_prefix("TRADITIONAL" if traditional else None)
        if traditional and "FORMAT" not in prefix:
            prefix += " FORMAT=TRADITIONAL"
        for statement in statements.captured_queries[-3:]:
            with connection.cursor() as cursor:
                cursor.execute(f"{prefix} {statement['sql']}")
                plan = str(cursor.fetchall())
            self.assertNotRegex(plan, "Seq Scan|Sort|filesort|'ALL'|'index'|SCAN|TEMP B-TREE", statement["sql"])

    def test_entries_of_earlier_releases_survive_the_migration_and_can_still_be_written(self) -> None:
        earlier = MigrationExecutor(connections[ALIAS]).migrate([("orbit_outbox", "0001_outbox")])
        earlier_entries = earlier.apps.get_model("orbit_outbox", "OutboxEntry").objects.using(ALIAS)
        times = dict.fromkeys(("next_attempt_at", "created_at", "updated_at"), timezone.now())
        request = self.outbox.encode_request(task())

        earlier_entries.create(key="before", key_digest="1", request=request, **times)
        call_command("migrate", database=ALIAS, verbosity=0)
        earlier_entries.create(key="after", key_digest="2", request=request, **times)

        with orbit_in_memory():
            call_command("orbit_outbox_relay", "--once", stdout=StringIO())
        self.assertEqual(dict(earlier_entries.values_list("key", "state")), {"before": "SENT", "after": "SENT"})


if __name__ == "__main__":
    set_up(*sys.argv[1:])
    unittest.main(argv=sys.argv[:1])
