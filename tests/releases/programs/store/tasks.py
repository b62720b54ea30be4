"""The tasks of an order, and two long ones. Only `export` may be repeated."""

import fcntl
import time
from contextlib import contextmanager
from pathlib import Path

from django.conf import settings

from orbit_sdk.contrib.django import task
from store import journal


@contextmanager
def recorded(name, order):
    journal.write("began", name, order)
    yield
    journal.write("ended", name, order)


def wait_for_release(name):
    while not Path(f"{name}.released").exists():
        time.sleep(0.05)


@task(tags=lambda order: f"order:{order}")
def charge(order):
    with recorded("charge", order):
        return order


@task(sequence_key="ledger")
def book(order):
    with recorded("book", order):
        time.sleep(0.02)  # Gives the next one the time to overlap.
        return order


@task(on_failure="store.tasks.apologize")
def ship(order):
    with recorded("ship", order):
        pass
    raise LookupError("out of stock")


@task
def apologize(order):
    with recorded("apologize", order):
        return order


@task(tags=lambda order: f"reminder:{order}")
def remind(order):
    with recorded("remind", order):
        return order


@task
def render(order):
    with recorded("render", order):
        wait_for_release("render")
        time.sleep(1)  # It is released as its worker gets the signal, and must end during the drain.
        return order


@task(retry=10)
def export(order):
    with Path("export.lock").open("w") as lock, recorded("export", order):
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            journal.write("overlapped", "export", order)
        wait_for_release("export")
        return order


if settings.IS_NEW_CODE:

    @task
    def thank(order):
        with recorded("thank", order):
            return order
