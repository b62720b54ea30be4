"""Tasks defined with Django's decorator, Orbit's and the backport's, and receivers that record the signals."""

import asyncio
from collections import deque
from types import MappingProxyType

import django_tasks
import django_tasks.signals
from django.db import connection
from django.dispatch import receiver
from django.tasks import signals, task

from library.models import Note
from orbit_sdk import Fail, Retry, Unknown
from orbit_sdk.contract.limits import RESULT_BYTES_MAX
from orbit_sdk.contrib.django import task as orbit_task

ALL_SIGNALS = [signals.task_enqueued, signals.task_started, signals.task_finished]
VALUES = {
    "keys": {1: "ok", None: 2, 1.5: 3, b"raw": 4},
    "containers": (1, deque([b"caf\xc3\xa9"]), range(2), MappingProxyType({"a": ()})),
    "object": object(),
    "binary": b"\xff",
    "clash": {1: "a", "1": "b"},
    "large": "x" * RESULT_BYTES_MAX,
}
ERRORS = {
    "error": lambda: LookupError("no such book"),
    "exit": lambda: SystemExit(3),
    "fail": lambda: Fail("NO_BOOK"),
    "retry": lambda: Retry(after=0),
    "unknown": Unknown,
    "group": lambda: BaseExceptionGroup("calls", [Unknown(), LookupError()]),
}


@task
def echo(*args, **kwargs):
    return [args, kwargs]


@task(priority=40, queue_name="mail")
def remind():
    return "sent"


@task
def give(name):
    return VALUES[name]


@task
def throw(name):
    raise ERRORS[name]()


@task
async def read_notes(subject):
    await asyncio.sleep(0)
    return [note.text async for note in Note.objects.filter(subject=subject)]


@task
async def throw_async():
    raise LookupError("no such book")


@task(takes_context=True)
def introspect(context):
    result = context.task_result
    return [context.attempt, result.id, result.status, result.is_finished, result.enqueued_at.isoformat()]


@orbit_task(retry=3, takes_context=True)
def second_try(context):
    if context.attempt == 1:
        raise LookupError("not yet")
    return [context.attempt, len(context.task_result.errors)]


@orbit_task(retry=3)
def watched(trouble, items):
    return items


def catalogue():
    return "catalogued"


catalogue_later = task(catalogue)


@django_tasks.task()
def of_a_package():
    return "indexed"


@receiver(ALL_SIGNALS)
def misbehave(signal, task_result, **kwargs):
    if task_result.task.func is not watched.func:
        return
    trouble, items = task_result.args
    if trouble == "query":
        with connection.cursor() as cursor:
            cursor.execute("SELECT * FROM no_such_table")
    elif trouble == "error":
        raise RuntimeError("a broken receiver")
    elif signal is signals.task_enqueued:
        return
    elif trouble == "change":
        items.clear()
    else:
        raise ERRORS[trouble]()


@receiver(ALL_SIGNALS)
def record(signal, task_result, **kwargs):
    name = ["enqueued", "started", "finished"][ALL_SIGNALS.index(signal)]
    suffix = ", will retry" if getattr(task_result, "metadata", {}).get("will_retry") else ""
    Note.objects.create(subject=task_result.id, text=f"{name} {task_result.status}{suffix}")


@receiver([django_tasks.signals.task_enqueued, django_tasks.signals.task_started, django_tasks.signals.task_finished])
async def record_for_a_package(task_result, **kwargs):
    if task_result.task.func is of_a_package.func:
        await Note.objects.acreate(subject=f"package {task_result.id}", text=task_result.status)
