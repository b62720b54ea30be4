"""A web process of the project, without HTTP: each request is a transaction that saves orders and enqueues tasks."""

import itertools
import random
import secrets
import time
from argparse import ArgumentParser
from collections.abc import Collection
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

from django.core.management.base import BaseCommand
from django.db import Error, connection, transaction
from django.utils import timezone

from tests.system.faults.shop import tasks
from tests.system.faults.shop.models import Order

WORK_SECONDS = 0.4  # at most, between the enqueues and the end of the transaction; a kill often falls in it
BURST_SECONDS = 4  # then the debounce keys change, so that many bursts have a last enqueue
FLOOD = 40
REMINDER_SECONDS = 3  # the delay of half of the reminders, so that their cancels find them waiting


class Enqueue(NamedTuple):
    label: str
    customer: str | None
    burst: str | None
    reminder: str | None = None  # a unique key, which is the label of its first call; the second call cancels that one


class Declined(Exception):
    """Rolls a request's transaction back."""


class Command(BaseCommand):
    requires_system_checks = ()

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("stop", type=Path, help="the process ends when this file exists")
        parser.add_argument("pause", type=float, help="seconds at most between two requests")

    def handle(self, *args: Any, stop: Path, pause: float, **options: Any) -> None:
        dice, process = random.Random(), secrets.token_hex(4)
        previous: dict[str, Any] = {}  # the reminder that the previous request committed and did not cancel
        for number in itertools.count():
            if stop.exists():
                return
            request = f"{process}-{number}"
            reminders, previous = previous, {}
            enqueues = _plan(request, dice) + _plan_reminders(request, reminders, cancels_own=number % 8 == 0)
            tasks.history().write("checking out", request=request, enqueues=enqueues)
            try:
                previous = _check_out(enqueues, reminders, dice, declined=number % 6 == 1)
            except Declined:
                tasks.history().write("rolled back", request=request)
            except Error as error:
                tasks.history().write("database error", request=request, error=str(error))
                connection.close()
            else:
                tasks.history().write("checked out", request=request)
            time.sleep(dice.uniform(0, pause))


def _plan(request: str, dice: random.Random) -> list[Enqueue]:
    if dice.random() < 0.03:
        return [Enqueue(f"{request}-{number}", "flood", None) for number in range(FLOOD)]
    burst = f"product {int(time.time()) // BURST_SECONDS}-{dice.randrange(2)}"
    # The enqueues of one burst have different fairness keys, which the relay may send in any order.
    kinds = [(None, None), (_customer(dice), None), (_customer(dice), burst), ("flood", burst)]
    chosen = dice.sample(kinds, dice.randint(1, len(kinds)))
    return [Enqueue(f"{request}-{number}", *kind) for number, kind in enumerate(chosen)]


def _plan_reminders(request: str, previous: Collection[str], *, cancels_own: bool) -> list[Enqueue]:
    first, second = f"{request}-reminder", f"{request}-reminder-again"
    if previous:
        return [Enqueue(second, None, None, reminder) for reminder in previous]
    return [Enqueue(label, None, None, first) for label in ([first, second] if cancels_own else [first])]


def _customer(dice: random.Random) -> str:
    return f"customer {dice.randrange(100)}"


@transaction.atomic
def _check_out(
    enqueues: list[Enqueue], reminders: dict[str, Any], dice: random.Random, *, declined: bool
) -> dict[str, Any]:
    """`reminders` and the return value have the results of the first calls that are not canceled, by unique key."""
    Order.objects.bulk_create(Order(label=one.label) for one in enqueues)
    others = [one for one in enqueues if one.reminder is None]
    if len(others) == FLOOD:
        tasks.confirm.enqueue_many([((one.label, one.customer), {}) for one in others])
    else:
        for one in others:
            _enqueue(one)
    for one in enqueues:
        if one.reminder == one.label:
            run_after = timezone.now() + timedelta(seconds=dice.choice([0, REMINDER_SECONDS]))
            reminders = {one.label: tasks.remind.using(run_after=run_after).enqueue(one.label, one.reminder)}
        elif one.reminder is not None:
            reminders[one.reminder].cancel()
            tasks.remind.enqueue(one.label, one.reminder)
            reminders = {}
    time.sleep(dice.uniform(0, WORK_SECONDS))
    if declined:
        raise Declined
    return reminders


def _enqueue(one: Enqueue) -> None:
    if one.burst is not None:
        debounce = {"key": one.burst, "wait_ms": tasks.WAIT_MS, "max_wait_ms": tasks.MAX_WAIT_MS}
        tasks.reindex.enqueue(one.label, one.customer, debounce=debounce)
    elif one.customer is not None:
        tasks.confirm.enqueue(one.label, one.customer)
    else:
        tasks.invoice.enqueue(one.label)
