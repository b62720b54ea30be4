from contextlib import contextmanager
from django.db import connection
from orbit_sdk import Snooze
from orbit_sdk.contrib.django import task

seen = set()


@contextmanager
def note_snoozes(context):
    try:
        yield
    except Snooze:
        seen.add(context.task_result.task.name)
        raise


def call(context):
    if context.attempt < 3:
        raise Snooze("0.2", hold="queue")
    return context.attempt


@task(takes_context=True)
def blocking(context):
    return call(context)


@task(takes_context=True)
async def coroutine(context):
    return call(context)


@task(takes_context=True, process=True)
def in_child(context):
    return call(context)


@task(takes_context=True, atomic=True, retry=1)
def atomic(context, table):
    connection.cursor().execute(f"CREATE TABLE {table} (id int)")  # It fails unless earlier attempts rolled back.
    return call(context)


@task(takes_context=True, steps=True, retry=1)
def workflow(context):
    return [context.step("before", lambda: context.attempt), context.using(once=True).step("call", call, context)]


@task(takes_context=True, steps=True, retry=1)
async def async_workflow(context):
    return await context.using(atomic=True).step("call", call, context)
