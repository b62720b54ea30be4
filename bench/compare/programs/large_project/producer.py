"""Enqueues the large project's tasks, one at a time."""

import time
from importlib import import_module

import django
from django.core.management import call_command

django.setup()
tasks = import_module("bench.compare.programs.large_project.tasks")


def migrate() -> None:
    call_command("migrate", verbosity=0)


def enqueue(task: str, first: int, count: int, interval_seconds: float) -> None:
    began = time.monotonic()
    for index in range(count):
        time.sleep(max(0.0, began + index * interval_seconds - time.monotonic()))
        getattr(tasks, task).apply_async((first + index,))
