"""The actions of a client that enqueues while a worker runs. Several producers share one sequence of task numbers."""

import functools
import importlib
import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from django.core.management import call_command
from django.db import transaction

from bench.compare.programs import fleet
from bench.compare.programs.work import DUE, RECORD

WAITING_MAX = 200
BULK_SIZE = 100
STREAM_THREADS = 12
STARTS = Path(os.environ["COMPARE_RECORDS"])

system = importlib.import_module(os.environ["COMPARE_MODULE"])


def migrate() -> None:
    call_command("migrate", run_syncdb=True, verbosity=0)
    if hasattr(system, "migrate"):
        system.migrate()


def occupy_slots(path: str, slots: int) -> None:
    system.occupy_slots(path, slots)


def saturate(task: str, until: float, tasks_max: float) -> None:
    """Enqueue as fast as the worker starts tasks, staying WAITING_MAX tasks ahead of it, up to `tasks_max` in all."""
    while (now := time.monotonic()) < until:
        enqueued = os.fstat(_due_times()).st_size // DUE.size
        waiting = enqueued - STARTS.stat().st_size // RECORD.size
        if waiting < WAITING_MAX and enqueued < tasks_max:
            system.enqueue_task(task, _next_number(now))
        else:
            time.sleep(0.01)


def pace(task: str, due_times: list[float]) -> None:
    """Enqueue a task at each time. If the producer falls behind, the delay is part of the task's wait."""
    for due in due_times:
        time.sleep(max(0, due - time.monotonic()))
        system.enqueue_task(task, _next_number(due))


def enqueue_singly(task: str, count: int) -> None:
    for _ in range(count):
        system.enqueue_task(task, _next_number(time.monotonic()))


def enqueue_backlog(task: str, count: int) -> None:
    """Enqueue tasks in one transaction, so that a running worker finds all of them at once."""
    numbers = [_next_number(time.monotonic()) for _ in range(count)]
    with transaction.atomic():
        for first in range(0, count, BULK_SIZE):
            system.enqueue_many(numbers[first : first + BULK_SIZE], task)


def enqueue_fleet(count: int) -> None:
    """Enqueue a backlog whose task functions alternate. Only dj_queue has a bulk call that can mix them."""
    numbers = [_next_number(time.monotonic()) for _ in range(count)]
    with transaction.atomic():
        if os.environ["COMPARE_APP"] == "dj_queue":
            calls: list[object] = [(getattr(system.tasks, fleet.name_of(number)), [number], {}) for number in numbers]
            system.tasks.work.get_backend().enqueue_all(calls)
        else:
            for number in numbers:
                system.enqueue_task(fleet.name_of(number), number)


def stream_fleet(rate: float, seconds: float) -> None:
    """Enqueue single tasks evenly. They come from several threads, because each waits for a slowed commit."""
    began, calls = time.monotonic(), []
    with ThreadPoolExecutor(STREAM_THREADS) as threads:
        for index in range(round(rate * seconds)):
            due = began + index / rate
            time.sleep(max(0, due - time.monotonic()))
            number = _next_number(due)
            calls.append(threads.submit(system.enqueue_task, fleet.name_of(number), number))
    for call in calls:
        call.result()


def _next_number(due: float) -> int:
    """Appending is atomic, so the record's position is a number that no other producer gets."""
    os.write(_due_times(), DUE.pack(due))
    return os.lseek(_due_times(), 0, os.SEEK_CUR) // DUE.size - 1


@functools.cache
def _due_times() -> int:
    return os.open(os.environ["COMPARE_DUE_TIMES"], os.O_WRONLY | os.O_APPEND)
