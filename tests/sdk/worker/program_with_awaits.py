"""A worker with async Django tasks and App tasks. Its arguments are a URL, a queue and a database's settings."""

import asyncio
import json
import sys
import threading
from contextlib import contextmanager, suppress
from importlib import import_module
from weakref import WeakSet

import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.management import call_command
from django.db import connection, models, transaction
from django.db.backends.signals import connection_created
from django.dispatch import receiver

from orbit_sdk import App, Worker

CROWD = 60
BACKEND = {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": {"MIDDLEWARE": ["__main__.middleware"]}}
settings.configure(
    INSTALLED_APPS=["orbit_sdk.contrib.django"],
    DATABASES={"default": json.loads(sys.argv[3])},
    TASKS={"default": BACKEND},
    USE_TZ=True,
)
django.setup()

from orbit_sdk.contrib.django import task  # noqa: E402
from orbit_sdk.contrib.django.worker.execution import register_task  # noqa: E402

IS_POSTGRESQL = connection.vendor == "postgresql"
SET = "SET application_name = 'acme'" if IS_POSTGRESQL else "SET @tenant = 'acme'"
GET = "SHOW application_name" if IS_POSTGRESQL else "SELECT @tenant"
LOCK = "SELECT pg_advisory_lock(7)" if IS_POSTGRESQL else "SELECT GET_LOCK('awaits', 0)"
UNLOCK = "SELECT pg_advisory_unlock(7)" if IS_POSTGRESQL else "SELECT RELEASE_LOCK('awaits')"

app = App()
wrappers: WeakSet = WeakSet()
open_counts = []
arrived = []


class Note(models.Model):
    text = models.CharField(max_length=20)

    class Meta:
        app_label = "awaits"


@receiver(connection_created)
def note_connection(connection, **arguments):
    wrappers.add(connection)
    open_counts.append(open_count())
    run("SET statement_timeout = 0" if IS_POSTGRESQL else "SET @setup = 1")  # Each new session gets this.


def open_count():
    return sum(wrapper.connection is not None for wrapper in wrappers.copy())


def run(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0] if cursor.description else None


@contextmanager
def middleware(context):
    if context.args == ["middleware's SET"]:
        run(SET)
    elif context.args == ["middleware's query"]:
        Note.objects.count()
    yield


async def until(condition):
    async with asyncio.timeout(20):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.02)


async def crowd():
    """Write, wait until all the others have too and nobody has a connection, and write again."""
    await Note.objects.acreate(text="before")
    arrived.append(None)
    await until(lambda: len(arrived) > CROWD or (len(arrived) == CROWD and not open_count()))
    arrived.append(None)
    await Note.objects.acreate(text="after")
    return max(open_counts)


def reset():
    arrived.clear()
    open_counts.clear()


def in_transaction():
    with transaction.atomic(), transaction.atomic():
        Note.objects.select_for_update().filter(text="none").update(text="x")


async def release(kind):
    """Succeed once the connection is closed."""
    if kind == "queries":
        await Note.objects.aget_or_create(text="unique")
        await Note.objects.filter(text__icontains="A").aaggregate(models.Count("id"), models.Max("text"))
        await Note.objects.filter(text="none").adelete()
    elif kind == "transaction":
        await sync_to_async(in_transaction)()
    elif kind == "iterator":
        assert [note async for note in Note.objects.aiterator(chunk_size=1)]
    elif kind == "enqueue":
        await django_tasks["reset"].aenqueue()
        await django_tasks["reset"].using(key="k", sequence_key="s").aenqueue()
    elif kind == "thread":
        await asyncio.to_thread(Note.objects.count)
    await until(lambda: not open_count())


async def workflow(context):
    await context.using(atomic=True).step("write", lambda: Note.objects.create(text="step").pk)
    await until(lambda: not open_count())


async def keep(kind):
    """Return what is left of the state after an await."""

    async def pause():
        await Note.objects.acount()
        await asyncio.sleep(0.4)

    if kind in ("SET", "middleware's SET"):
        if kind == "SET":
            await sync_to_async(run)(SET)
        await pause()
        return await sync_to_async(run)(GET) == "acme"
    if kind == "lock":
        await sync_to_async(run)(LOCK)
        await pause()
        return bool(await sync_to_async(run)(UNLOCK))
    if kind == "temporary table":
        await sync_to_async(run)("CREATE TEMPORARY TABLE scratch (id integer)")
        await pause()
        return await sync_to_async(run)("DROP TABLE scratch") is None
    if kind == "transaction":
        block = transaction.atomic()
        await sync_to_async(block.__enter__)()
        note = await Note.objects.acreate(text="in a transaction")
        await pause()
        await sync_to_async(block.__exit__)(None, None, None)
        return await Note.objects.filter(pk=note.pk).aexists()
    if kind == "iterator":
        notes = Note.objects.aiterator(chunk_size=1)
        await anext(notes)
        await pause()
        return len([note async for note in notes]) == await Note.objects.acount() - 1
    cursor = await sync_to_async(lambda: connection.cursor())()
    if kind == "used cursor":
        await sync_to_async(cursor.execute)("SELECT 1")
    await pause()
    await sync_to_async(cursor.execute)("SELECT 2")
    return await sync_to_async(lambda: (cursor.fetchone(), cursor.close()))() == ((2,), None)


async def series():
    """Return the number of connects for queries that follow each other."""
    before = len(open_counts)
    for _ in range(50):
        await Note.objects.acount()
    return len(open_counts) - before


meeting = threading.Barrier(6)


def meet():
    """Keep a connection until five other tasks have one too."""
    Note.objects.count()
    meeting.wait(30)


def pool_size(ctx, payload):
    Note.objects.count()
    return connection.pool.get_stats()["pool_size"]


async def session():
    await Note.objects.acount()
    return await sync_to_async(session_id)()


def session_id():
    return connection.connection.info.backend_pid if IS_POSTGRESQL else connection.connection.thread_id()


def set_tenant():
    run(SET)


async def inherited_tenant():
    return await sync_to_async(run)(GET)


if __name__ == "__main__":
    with connection.schema_editor() as editor:
        editor.create_model(Note)
    Note.objects.bulk_create(Note(text="first") for _ in range(3))
    call_command("migrate", verbosity=0)
    connection.close()
    with suppress(ImportError):  # This lets the tests show how an earlier release fails.
        import_module("orbit_sdk.worker.databases.releasing").TURN_SECONDS = 60  # A busy machine must not end a turn.
    worker = Worker(sys.argv[1], "orbit_test_token", queues=[sys.argv[2]], concurrency=CROWD)
    if "OPTIONS" in json.loads(sys.argv[3]):
        worker.handler("pool_size", process=True)(pool_size)
    django_tasks = {}
    for function in (crowd, reset, release, keep, series, meet, session, set_tenant, inherited_tenant):
        django_tasks[function.__name__] = task(function)
        register_task(worker.handlers, django_tasks[function.__name__], "default")
        app.task(name=function.__name__)(function).register(worker.handlers)
    register_task(worker.handlers, task(steps=True, takes_context=True)(workflow), "default")
    worker.run(quiet=True)
