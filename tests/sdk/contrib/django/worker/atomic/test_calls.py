"""A call commits with the transaction that surrounds it, or is refused."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from functools import partial
from multiprocessing.pool import ThreadPool
from unittest.mock import patch

import pytest
from asgiref.sync import async_to_sync
from django.contrib.auth.models import Group
from django.db import connections, transaction
from django.db.utils import ConnectionHandler

from orbit_sdk import App, Config, group
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.models import CompletionRecord, OutboxCommand, OutboxEntry
from orbit_sdk.testing import orbit_in_memory, run_handler
from tests.support.sdk.backend import settings_of

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.each_engine]
receipts = []


@pytest.fixture(autouse=True)
def orbit(settings):
    settings.TASKS = settings_of()
    receipts.clear()
    with patch.dict(OrbitBackend.known_tasks, clear=True), orbit_in_memory() as orbit:
        task(send_receipt)
        yield orbit


@pytest.fixture
def ledger(tmp_path):
    """A second database, with a table of completion records."""
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "ledger"}
    connections["ledger"] = connection = ConnectionHandler({"default": {}, "ledger": database})["ledger"]
    with connection.schema_editor() as editor:
        editor.create_model(CompletionRecord)
    with patch.dict(connections.settings, ledger=connection.settings_dict):
        yield
    connection.close()
    del connections["ledger"]


def send_receipt():
    receipts.append("sent")


def as_task(function, database=True):
    work = App().task(atomic=database, name="work")(lambda ctx: function(ctx) and None)
    return run_handler(work.handler(), {"args": [], "kwargs": {}})


def as_step(function, database=True):
    return run_handler(lambda ctx, _: ctx.using(atomic=database).step("work", lambda: function(ctx) and None), None)


def outbox_rows():
    return OutboxEntry.objects.count() + OutboxCommand.objects.count()


def in_executor(function):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(function)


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


def in_event_loop(function):
    asyncio.run(asyncio.to_thread(function))


def outbox_calls():
    """Every way to write to the outbox. Two of them need an earlier call."""
    send, app_task = task(send_receipt), App(Config(outbox=True)).task(send_receipt)
    result = send.enqueue()
    return [
        send.enqueue,
        send.using(key="receipt").enqueue,
        partial(send.enqueue_many, [([], {})] * 2),
        app_task.delay,
        group(app_task.si()).delay,
        partial(result.signal, "paid"),
        result.cancel,
        partial(send.set_schedule, "daily", "0 3 * * *"),
    ]


@pytest.mark.parametrize("run", [as_task, as_step])
class TestAtomicWork:
    @pytest.mark.parametrize("elsewhere", [in_executor, in_thread, in_multiprocessing_pool, in_event_loop])
    def test_a_call_from_another_thread_is_refused(self, run, elsewhere):
        for call in outbox_calls():
            error = run(lambda ctx, call=call: elsewhere(call)).error

            assert (error.code, outbox_rows()) == ("WRITE_OUTSIDE_TRANSACTION", 1), call
            assert "another thread" in error.message

    def test_aenqueue_needs_async_to_sync(self, run):
        send = task(send_receipt)

        assert run(lambda ctx: asyncio.run(send.aenqueue())).error.code == "WRITE_OUTSIDE_TRANSACTION"
        assert run(lambda ctx: async_to_sync(send.aenqueue)()).outcome == "SUCCEEDED"
        assert outbox_rows() == 1

    def test_a_call_is_refused_if_the_outbox_is_in_another_database(self, run, ledger):
        for call in outbox_calls():
            error = run(lambda ctx, call=call: call(), "ledger").error

            assert (error.code, outbox_rows()) == ("WRITE_OUTSIDE_TRANSACTION", 1), call
            assert "publish()" in error.message

    def test_work_in_another_database_can_publish_and_make_calls_that_may_repeat(self, run, ledger):
        def work(ctx):
            ctx.publish("receipt")
            with transaction.atomic(durable=True):
                task(send_receipt).enqueue()

        finished = run(work, "ledger")

        assert (finished.outcome, len(finished.published), outbox_rows()) == ("SUCCEEDED", 1, 1)

    def test_a_callback_of_another_database_that_a_crash_could_lose_is_logged(self, run, ledger, caplog):
        run(lambda ctx: transaction.on_commit(task(send_receipt).enqueue, using="ledger"), "ledger")

        assert outbox_rows() == 1
        assert "wrote to the outbox after the commit" in caplog.text

    def test_a_call_that_bypasses_the_outbox_is_refused(self, run, orbit, settings):
        settings.TASKS = settings_of(SUBMIT_SECONDS=1)
        send, app_task = task(send_receipt), App().task(send_receipt)

        for call in (
            send.enqueue,
            partial(send.enqueue_many, [([], {})]),
            app_task.delay,
            lambda: asyncio.run(app_task.adelay()),
            partial(app_task.enqueue_many, [([], {})]),
            group(app_task.si()).delay,
        ):
            error = run(lambda ctx, call=call: call()).error

            assert (error.code, orbit.store.tasks) == ("WRITE_OUTSIDE_TRANSACTION", {}), call

        assert run(lambda ctx: transaction.on_commit(app_task.delay)).outcome == "SUCCEEDED"
        assert len(orbit.store.tasks) == 1

    def test_a_child_is_refused_in_a_separate_transaction(self, run, ledger):
        def work(ctx):
            with transaction.atomic("ledger", durable=True):
                ctx.publish("receipt")

        finished = run(work)

        assert (finished.outcome, finished.published) == ("FAILED", ())


def pay(context):
    with transaction.atomic():
        Group.objects.create(name="payment")
        context.publish(task(send_receipt))
        raise LookupError


def pay_with_async_code(context):
    with transaction.atomic():
        async_to_sync(context.apublish)(task(send_receipt))
        raise LookupError


def pay_in_step(context):
    context.step("pay", pay, context)


def publish(context):
    context.publish(task(send_receipt))


async def apublish(context):
    await context.apublish(task(send_receipt))


def publish_and_wait(context):
    with transaction.atomic():
        publish(context)
    context.sleep("wait", 60)


def publish_on_commit(context):
    with transaction.atomic():
        transaction.on_commit(partial(publish, context))


class TestPublishInTransaction:
    @pytest.mark.parametrize("function", [pay, pay_with_async_code, pay_in_step])
    @pytest.mark.parametrize("is_app_task", [False, True])
    def test_it_is_refused(self, orbit, function, is_app_task):
        app, options = App(), {"takes_context": True, "steps": function is pay_in_step, "retry": 1}
        result = app.task(**options)(function).delay() if is_app_task else task(**options)(function).enqueue()

        orbit.run_pending(*[app] * is_app_task)

        assert "cannot be used inside transaction.atomic()" in orbit.get_task(result.id).error.message
        assert (receipts, len(orbit.store.tasks)) == ([], 1)

    @pytest.mark.parametrize("function", [publish, apublish])
    def test_it_is_refused_in_the_transaction_of_a_middleware(self, orbit, settings, function):
        settings.TASKS = settings_of(MIDDLEWARE=["django.db.transaction.atomic"])
        result = task(takes_context=True)(function).enqueue()

        orbit.run_pending()

        assert (orbit.get_task(result.id).state, receipts) == ("FAILED", [])

    def test_an_atomic_task_may_have_such_a_middleware(self, orbit, settings):
        settings.TASKS = settings_of(MIDDLEWARE=["django.db.transaction.atomic"])
        task(takes_context=True, atomic=True)(publish).enqueue()

        orbit.run_pending()

        assert receipts == ["sent"]

    def test_a_commit_callback_may_publish(self, orbit):
        task(takes_context=True)(publish_on_commit).enqueue()

        orbit.run_pending()

        assert receipts == ["sent"]

    def test_a_waiting_workflow_gets_the_child_that_an_earlier_release_published(self, orbit):
        result = task(takes_context=True, steps=True)(publish_and_wait).enqueue()
        with patch.object(transaction, "atomic", return_value=nullcontext()):
            orbit.run_pending()

        orbit.advance(60)
        orbit.run_pending()

        assert (orbit.get_task(result.id).state, receipts) == ("SUCCEEDED", ["sent"])
