"""A web process of the project, without HTTP: each request is a transaction that saves orders and enqueues tasks."""

import itertools
import random
import secrets
import time
from argparse import ArgumentParser
from pathlib import Path
from typing import Any, NamedTuple

from django.core.management.base import BaseCommand
from django.db import Error, connection, transaction

from tests.faults.shop import tasks
from tests.faults.shop.models import Order

WORK_SECONDS = 0.4  # at most, between the enqueues and the end of the transaction; a kill often falls in it
BURST_SECONDS = 4  # then the debounce keys change, so that many bursts have a last enqueue
FLOOD = 40


class Enqueue(NamedTuple):
    label: str
    customer: str | None
    burst: str | None


class Declined(Exception):
    """Rolls a request's transaction back."""


class Command(BaseCommand):
    requires_system_checks = ()

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("stop", type=Path, help="the process ends when this file exists")
        parser.add_argument("pause", type=float, help="seconds at most between two requests")

    def handle(self, *args: Any, stop: Path, pause: float, **options: Any) -> None:
        dice, process = random.Random(), secrets.token_hex(4)
        for number in itertools.count():
            if stop.exists():
                return
            request = f"{process}-{number}"
            enqueues = _plan(request, dice)
            tasks.history().write("checking out", request=request, enqueues=enqueues)
            try:
                _check_out(enqueues, dice, declined=number % 6 == 1)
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


def _customer(dice: random.Random) -> str:
    return f"customer {dice.randrange(100)}"


@transaction.atomic
def _check_out(enqueues: list[Enqueue], dice: random.Random, *, declined: bool) -> None:
    Order.objects.bulk_create(Order(label=one.label) for one in enqueues)
    if len(enqueues) == FLOOD:
        tasks.confirm.enqueue_many([((one.label, one.customer), {}) for one in enqueues])
    else:
        for one in enqueues:
            _enqueue(one)
    time.sleep(dice.uniform(0, WORK_SECONDS))
    if declined:
        raise Declined


def _enqueue(one: Enqueue) -> None:
    if one.burst is not None:
        debounce = {"key": one.burst, "wait_ms": tasks.WAIT_MS, "max_wait_ms": tasks.MAX_WAIT_MS}
        tasks.reindex.enqueue(one.label, one.customer, debounce=debounce)
    elif one.customer is not None:
        tasks.confirm.enqueue(one.label, one.customer)
    else:
        tasks.invoice.enqueue(one.label)
