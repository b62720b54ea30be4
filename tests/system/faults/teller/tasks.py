"""Transfers and charges. They pause before and after their effect, so that faults hit both sides of it."""

import functools
import os
import random
import time
from pathlib import Path
from typing import Any

from django.db import connection, transaction

from orbit_sdk import Done, NotDone, RetryPolicy, Unknown
from orbit_sdk.contrib.django import task
from tests.system.faults.auditor import History
from tests.system.faults.teller import bank
from tests.system.faults.teller.models import Booking

ACCOUNTS = 20_000  # so many that the locks of a frozen worker do not stop the others
RETRY = RetryPolicy.safe(50, initial_backoff_ms=500, max_backoff_ms=3_000)
RECONCILE_AFTER_SECONDS = 40  # longer than a freeze followed by the slowest request
TICK_SECONDS = 0.4
MOVE = "UPDATE teller_account SET balance = balance + CASE id WHEN %s THEN %s ELSE %s END WHERE id IN (%s, %s)"


@task(takes_context=True, atomic=True, retry=RETRY, key=str)
def transfer(context: Any, reference: str) -> int:
    dice = random.Random(reference)
    (payer, payee), cents = dice.sample(range(1, ACCOUNTS + 1), 2), dice.randint(1, 10_000)
    booking = Booking.objects.create(
        reference=reference, attempt=context.attempt, payer=payer, payee=payee, cents=cents
    )
    with connection.cursor() as cursor:
        cursor.execute(MOVE, [payer, -cents, cents, payer, payee])
    history().write("booked", reference=reference, attempt=context.attempt)
    _pause()
    transaction.on_commit(_pause)
    return int(booking.pk)


def find_charge(reference: str) -> Done | NotDone:
    payment = bank.find(reference)
    return Done(payment) if payment else NotDone()


@task(takes_context=True, reconcile=find_charge, reconcile_after=RECONCILE_AFTER_SECONDS, key=str)
def charge(context: Any, reference: str) -> str:
    _pause()
    try:
        return bank.charge(reference, context.attempt)
    except TimeoutError:
        raise Unknown("the bank did not answer") from None
    finally:
        _pause()


def _pause() -> None:
    """Waits for the next tick. Tasks that end together are reported together, which makes the run cheaper."""
    time.sleep(TICK_SECONDS - time.time() % TICK_SECONDS)


@functools.cache
def history() -> History:
    return History(Path(os.environ["PROJECT_HISTORY"]))
