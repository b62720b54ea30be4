"""Tasks of a Django project, as `@task` makes them on the Orbit backend (TASKS["default"] of the tests)."""

from __future__ import annotations

from typing import Any

import django
from django.tasks import TaskContext, task

from orbit_sdk import App, Config

if django.VERSION < (6, 1):  # Django's own decorator does not accept Orbit's options yet.
    from orbit_sdk.contrib.django import task

app = App(Config(default_queue="email", outbox=True))


@app.task(name="greet")
def greet(name: str) -> str:
    return f"hello {name}"


class Broken(Exception):
    """Raised by a task."""


@task
def add(a: int, b: int = 0) -> int:
    return a + b


@task(priority=57, queue_name="email")
def send(to: str) -> str:
    return to


@task
async def wait(n: int) -> int:
    return n


@task(takes_context=True)
def with_context(context: TaskContext, n: int) -> list[Any]:
    return [context.attempt, context.task_result.id, context.task_result.status, n]


@task
def fail() -> None:
    raise Broken("on purpose")


@task(retry=3)
def flaky() -> None:
    raise Broken("again and again")


@task(on_settled="tests.sdk.contrib.tasks.charge_settled")
def charge(order: int) -> int:
    """Must not run twice."""
    return order


@task(retry=5)
def charge_settled(order: int, outcome: str) -> list[Any]:
    return [order, outcome]


@task(on_settled="tests.sdk.contrib.tasks.refund_settled")
def refund(order: int) -> None:
    """Must not run twice, and wants the receipt."""


@task(takes_context=True)
def refund_settled(context: TaskContext, order: int, outcome: str, result: Any) -> list[Any]:
    return [order, outcome, result]


@task(on_settled="tests.sdk.contrib.tasks.report_settled")
def report(result: str) -> None:
    """Has an argument `result` of its own."""


@task
def report_settled(result: str, outcome: str) -> list[Any]:
    return [result, outcome]
