"""Stands in for a web process: sends each kind of job in turn, in transactions that commit or roll back."""

import itertools
import time
from collections.abc import Iterator
from pathlib import Path

import django
from celery import Signature, chain, chord
from django.apps import apps
from django.db import Error, connection, transaction

from tests.system.faults.audit_celery import CHAIN, CHORD, JOBS, Part, parts_of
from tests.system.faults.depot import tasks

SECONDS_PER_TASK = 1.0
BURST_EVERY = 3  # rounds. Only a stream of entries makes the other relays leave the outbox to one.
BACKLOG_MAX = 12  # A longer one would prolong the end of the run.


def main() -> None:
    """The first round is always completed, so the shortest run has every kind."""
    django.setup()
    numbers, unpaced_tasks = itertools.count(), 0
    for position, kind in enumerate(itertools.cycle(JOBS)):
        if position >= len(JOBS) and Path("stop").exists():
            return
        if position % 3 == 0:
            _send(kind, numbers, commits=False)
        _send(kind, numbers, commits=True)
        unpaced_tasks += len(JOBS[kind])
        is_burst = position // len(JOBS) % BURST_EVERY == BURST_EVERY - 1
        while unpaced_tasks and not is_burst and not Path("stop").exists():
            time.sleep(SECONDS_PER_TASK)
            unpaced_tasks -= 1


def _send(kind: str, numbers: Iterator[int], *, commits: bool) -> None:
    """After an error it sends another job, because the first may have been committed."""
    waiting = apps.get_model("orbit_celery", "Delivery").objects.filter(state="WAITING")
    for number in numbers:
        job = f"{kind}.{number}"
        try:
            while waiting.count() >= BACKLOG_MAX and not Path("stop").exists():
                time.sleep(1)
            with transaction.atomic():
                apps.get_model("depot", "Job").objects.create(name=job)
                _canvas(kind, job).delay()
                if not commits:
                    transaction.set_rollback(True)
        except Error as error:
            print(f"{job}: {error}")
            connection.close()
            time.sleep(1)
        else:
            tasks.history().write("job sent", job=job, committed=commits)
            return


def _canvas(kind: str, job: str) -> Signature:
    *others, last = itertools.starmap(_signature, parts_of(job).items())
    if kind == CHORD:
        return chord(others, last)
    return chain(*others, last) if kind == CHAIN else last


def _signature(celery_id: str, part: Part) -> Signature:
    return (tasks.late if part.acks_late else tasks.plain).s(retries=part.retries).set(task_id=celery_id)


if __name__ == "__main__":
    main()
