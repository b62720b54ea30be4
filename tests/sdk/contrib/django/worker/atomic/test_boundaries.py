"""What belongs to the transaction of an atomic task or step, and what is refused because it does not."""

import asyncio
import contextvars
import logging
import multiprocessing
import threading
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from functools import partial
from multiprocessing.pool import ThreadPool

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.contrib.auth.models import Group
from django.core.cache import cache
from django.core.checks import run_checks
from django.core.management import call_command
from django.db import connection, connections, transaction
from django.db.utils import ConnectionHandler
from django.utils import timezone

from orbit_sdk import App, Config, chain
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.models import CompletionRecord, OutboxCommand, OutboxEntry
from orbit_sdk.contrib.django.worker.record_pruning import RecordPruner
from orbit_sdk.models import attempt_scope
from orbit_sdk.testing import orbit_in_memory, run_handler
from tests.support.sdk.backend import settings_of

pytestmark = [pytest.mark.django_db, pytest.mark.each_engine]


@pytest.fixture(autouse=True)
def orbit(settings, monkeypatch):
    monkeypatch.setattr(OrbitBackend, "known_tasks", {})
    settings.TASKS = settings_of() | {"now": {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend"}}
    with orbit_in_memory() as orbit:
        yield orbit


def as_task(function):
    return run_handler(App().task(atomic=True, name="work")(lambda: function()).handler(), {"args": [], "kwargs": {}})


def as_step(function):
    return run_handler(lambda ctx, payload: ctx.using(atomic=True).step("work", lambda: function()), None)


def write(name="written"):
    Group.objects.create(name=name)


def outbox_rows():
    return OutboxEntry.objects.count() + OutboxCommand.objects.count()


@pytest.mark.parametrize("run", [as_task, as_step])
class TestCallbacks:
    """The test's transaction never commits, so callbacks are lost as if the worker had died after its commit."""

    def test_a_callback_that_only_uses_the_outbox_commits_with_the_work(self, run, django_capture_on_commit_callbacks):
        send, app_task, order = task(write), App(Config(outbox=True)).task(write), Group(pk=7)
        result, handle, options = send.enqueue(), app_task.delay(), {"name": "a"}

        def named(name):
            send.enqueue(name)

        callbacks = [
            send.enqueue,
            partial(send.enqueue, name="a"),
            partial(send.using(priority=1).enqueue, "a"),
            partial(send.enqueue_many, [(["a"], {})]),
            partial(named, "a"),
            lambda: send.enqueue(str(order.pk)),
            lambda: send.enqueue(**options),
            lambda one=send: one.enqueue(name=f"{order.pk}/{options['name']}"),
            lambda: send.using(run_after=timezone.now() + timedelta(hours=1)).enqueue(),
            partial(app_task.delay, "a"),
            lambda: app_task.apply_async(["a"], delay=5),
            chain(app_task.si(), app_task.si()).delay,
            partial(handle.signal, "paid"),
            lambda: result.signal("paid"),
            result.cancel,
            handle.cancel,
        ]
        for expected, callback in enumerate(callbacks, outbox_rows() + 1):
            with django_capture_on_commit_callbacks(execute=True):
                assert run(partial(transaction.on_commit, callback)).outcome == "SUCCEEDED"
                assert outbox_rows() == expected, callback
            assert outbox_rows() == expected, callback

    def test_no_other_effect_precedes_the_commit(self, run, orbit):
        send, direct, effects = task(write), App().task(write), []

        for callback in (
            lambda: send.enqueue(effects.append("charged")),
            lambda: effects.append(send.enqueue),
            lambda: (send.enqueue(), write()),
            lambda: send.using(backend="now").enqueue(),
            send.using(backend="now").enqueue,
            direct.delay,
        ):
            assert run(partial(transaction.on_commit, callback)).outcome == "SUCCEEDED"

        assert (effects, outbox_rows(), orbit.store.tasks) == ([], 0, {})
        assert not Group.objects.filter(name="written").exists()

    def test_a_rolled_back_savepoint_and_an_invalid_call_drop_only_their_own_task(self, run):
        send = task(write)

        def work():
            transaction.on_commit(partial(send.enqueue, object()))
            for name in ("undone", "kept"):
                with transaction.atomic():
                    transaction.on_commit(partial(send.enqueue, name))
                    transaction.set_rollback(name == "undone")

        assert run(work).outcome == "SUCCEEDED"
        assert "kept" in OutboxEntry.objects.get().request

    def test_an_enqueue_that_a_crash_could_lose_is_logged(self, run, django_capture_on_commit_callbacks, caplog):
        send = task(write)

        with django_capture_on_commit_callbacks(execute=True):
            run(lambda: transaction.on_commit(lambda: (write(), send.enqueue())))

        assert outbox_rows() == 1
        assert "wrote to the outbox after the commit" in caplog.text


class ToOther:
    def db_for_write(self, model, **hints):
        return None if model._meta.app_label == "orbit_outbox" else "other"

    db_for_read = db_for_write


@pytest.fixture
def routed(settings, tmp_path):
    """Groups and the cache are in a second database."""
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "other"}
    connections["other"] = other = ConnectionHandler({"default": {}, "other": database})["other"]
    settings.DATABASE_ROUTERS = [ToOther()]
    settings.CACHES = {"default": {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "cached"}}
    other.cursor().execute("CREATE TABLE auth_group (id INTEGER PRIMARY KEY, name TEXT)")
    call_command("createcachetable", database="other")
    other.close()
    yield
    other.close()
    del connections["other"]


def update():
    """Matches no row, so that nothing outlasts the test."""
    Group.objects.filter(pk=0).update(name="escaped")


def in_pool(function, *args):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *args)


def in_thread(function):
    def ignoring_errors():
        with suppress(Exception):
            function()

    thread = threading.Thread(target=ignoring_errors)
    thread.start()
    thread.join()


def in_multiprocessing_pool(function):
    with ThreadPool(1) as pool:
        pool.apply(function)


@pytest.mark.parametrize("run", [as_task, as_step])
class TestEscapingWrites:
    @pytest.mark.parametrize(
        "escape",
        [
            lambda: asyncio.run(sync_to_async(update, thread_sensitive=False)()),
            lambda: asyncio.run(asyncio.to_thread(update)),
            lambda: in_pool(update).result(),
            lambda: in_pool(update),
            lambda: in_pool(lambda: connection.cursor().execute("/* a */ delete from auth_group where id = 0")),
            lambda: in_pool(lambda: connection.cursor().execute("WITH a AS (DELETE FROM auth_group) SELECT 1")),
            lambda: in_thread(update),
            lambda: in_multiprocessing_pool(update),
        ],
    )
    def test_a_write_in_another_thread_fails_the_work_even_if_nobody_sees_its_error(self, run, escape):
        def work():
            escape()
            write()

        error = run(work).error

        assert error.code == "WRITE_OUTSIDE_TRANSACTION"
        assert "auth_group in the database 'default' from another thread" in error.message
        assert not Group.objects.filter(name="written").exists()

    @pytest.mark.server_only("a fork shares the connection to an in-memory database")
    def test_a_write_in_a_forked_pool_is_refused(self, run):
        def work():
            with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("fork")) as pool:
                pool.submit(update).result()

        assert run(work).error.code == "WRITE_OUTSIDE_TRANSACTION"

    def test_a_write_to_another_database_does_not_happen(self, run, routed):
        failed = run(partial(write, "secret"))

        assert (failed.error.code, failed.retryable, Group.objects.count()) == ("WRITE_OUTSIDE_TRANSACTION", False, 0)
        assert "INSERT INTO auth_group in the database 'other'" in failed.error.message
        assert "secret" not in failed.error.message

    def test_a_pool_that_the_work_has_started_does_not_guard_the_calls_of_others(self, run):
        def work():
            shared.submit(int).result()
            call_of_other_task = contextvars.Context().run(shared.submit, attempt_scope.current)
            return call_of_other_task.result().write_guard is None

        with ThreadPoolExecutor(1) as shared:
            assert run(work).result is True

    def test_reads_logs_cache_entries_and_durable_blocks_are_allowed(self, run, routed):
        class ToDatabase(logging.Handler):
            def emit(self, record):
                write("logged")

        def work():
            ToDatabase().handle(logging.makeLogRecord({}))
            with transaction.atomic("other", durable=True):
                write()
            cache.set("groups", Group.objects.count())

        assert (run(work).outcome, cache.get("groups")) == ("SUCCEEDED", 2)
        write("afterwards")
        assert Group.objects.count() == 3

    def test_async_to_sync_stays_in_the_transaction(self, run):
        assert run(lambda: async_to_sync(Group.objects.all().acreate)(name="a").name).result == "a"


class MigratesElsewhere:
    """Like the router of django-tenants in a tenant's schema, or that of a project which migrates past its pooler."""

    def allow_migrate(self, db, app_label, **hints):
        return db == "direct"


class TestFindingTheTable:
    @pytest.fixture(autouse=True)
    def router(self, settings):
        settings.DATABASE_ROUTERS = [MigratesElsewhere()]

    @pytest.mark.parametrize("run", [as_task, as_step])
    def test_work_runs_where_routers_do_not_migrate(self, run):
        assert run(write).outcome == "SUCCEEDED"

    def test_records_are_pruned_there(self, orbit):
        queue_id, used_at = orbit.create_queue("old").queue_id, timezone.now() - timedelta(days=100)
        CompletionRecord.objects.create(key="old", origin_time=0, queue_id=queue_id, handler="h", used_at=used_at)

        assert sum(RecordPruner(orbit).delete_batches()) == 1

    def test_check_accepts_another_alias_of_the_database(self, monkeypatch):
        task(atomic=True)(write)

        with monkeypatch.context() as patch:
            patch.setitem(connections.settings, "direct", connections.settings["default"])
            assert not [one for one in run_checks(databases=[]) if one.id == "orbit_sdk.E003"]

    def test_a_missing_table_is_named(self, monkeypatch):
        monkeypatch.setattr(CompletionRecord._meta, "db_table", "absent")

        assert "atomic needs a table in the database 'default'" in as_step(write).error.message
