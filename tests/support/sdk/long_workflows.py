"""Django tasks with step retries, repeated waits and typed steps. They count calls in the current directory."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from pathlib import Path
from uuid import UUID

from orbit_sdk import Done, Retry, RetryPolicy, Snooze
from orbit_sdk.contrib.django import task

QUICK = RetryPolicy.safe(2, initial_backoff_ms=10)
MOMENT, RECEIPT = datetime(2030, 1, 2, tzinfo=UTC), UUID(int=7)
workflow = partial(task, takes_context=True, steps=True, retry=1)


@dataclass
class Invoice:
    total: Decimal
    due: tuple[datetime, float]


def flaky(name, *errors):
    """Raises each error in turn, and then returns the number of calls."""
    with Path(name).open("a") as file:
        calls = file.tell()
        file.write("x")
    if calls < len(errors):
        raise errors[calls]
    return calls + 1


def now() -> datetime:
    return MOMENT


def charge(is_answered=True) -> UUID:
    if not is_answered:
        raise TimeoutError
    return RECEIPT


def find_charge(is_answered):
    return Done(RECEIPT)


def invoice() -> Invoice:
    return Invoice(Decimal("1.10"), (MOMENT, 0.5))


@task
def echo(value):
    return value


@workflow(step_retry=QUICK)
def three_flaky_steps(context):
    return [
        context.step("plain", flaky, "plain", OSError),
        context.using(atomic=True).step("atomic", flaky, "atomic", OSError),
        context.using(once=True).step("once", flaky, "once", Retry),
    ]


@workflow(step_retry=QUICK)
def snoozes(context):
    errors = (Snooze(0), OSError, Snooze(0))
    return context.using(once=True, refused=OSError).step("call", flaky, "snoozes", *errors)


@workflow(step_retry=QUICK)
async def polls(context):
    for number in range(4):
        await context.step(f"poll {number}", flaky, f"poll {number}", OSError)
    return await context.step("now", now) == MOMENT


@workflow(step_retry=QUICK, retry=3)
def gives_up(context):
    context.step("outer", lambda: context.step("inner", flaky, "gives_up", OSError, KeyError))


@workflow(step_retry=QUICK, retry_on=OSError)
def is_not_retried(context):
    context.step("call", flaky, "is_not_retried", ValueError)


@workflow(step_retry=2, sensitive=True)
def backs_off(context, password):
    return context.step("call", flaky, "backs_off", Retry(f"refused {password}", after=86_400))


@workflow()
def reminds(context):
    first = context.wait_for("approved", timeout=0.01, default="late")
    context.step("remind", flaky, "reminded")
    return [first, context.wait_for("approved", timeout=86_400), context.wait_for_any(["approved", "rejected"])]


@workflow()
def returns_values(context):
    assert context.step("now", partial(now)) == MOMENT
    assert context.using(once=True).step("charge", charge) == RECEIPT
    assert context.using(atomic=True).step("invoice", invoice) == invoice()
    assert context.step("django", lambda: {1: b"one"}) == {"1": "one"}
    assert context.step("json", lambda: ({"$orbit.typed": 1}, Decimal("0.1"))) == [{"$orbit.typed": 1}, Decimal("0.1")]
    results = [
        context.using(atomic=True).step("one", echo.enqueue, 1),
        *context.step("list", lambda: [echo.enqueue(2)]),
    ]
    assert context.step("ids", lambda: [one.id for one in results]) == [one.id for one in results]
    context.sleep("resume", 1.5)
    for one in results:
        one.refresh()
    return [one.args for one in results]


@workflow()
def is_reconciled(context):
    return context.using(once=True, reconcile=find_charge).step("charge", charge, False) == RECEIPT


@workflow()
def lacks_annotation(context):
    context.step("now", lambda: MOMENT)
