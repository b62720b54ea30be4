"""Short tasks, so that finishes, new tasks and claims often share a cycle."""

import random
import time

from orbit_sdk import RetryPolicy
from orbit_sdk.contrib.django import task
from tests.system.faults.kiosk.kinds import ORDERED, PLAIN, RECALLED, SAFE, SEQUENCES
from tests.system.faults.restarted.journal import Work, doing

AT_ONCE = RetryPolicy.safe(20, initial_backoff_ms=100, max_backoff_ms=1000)


@task
def plain(number):
    _work(PLAIN, number)


@task(retry=AT_ONCE)
def safe(number):
    _work(SAFE, number)


@task(retry=AT_ONCE, sequence_key=lambda number: f"till-{number % SEQUENCES}")
def ordered(number):
    _work(ORDERED, number)


@task
def recalled(number):
    _work(RECALLED, number)


def _work(kind, number):
    with doing(Work(kind, number)):
        time.sleep(random.uniform(0, 0.04))
