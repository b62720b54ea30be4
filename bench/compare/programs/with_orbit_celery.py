"""Celery with Orbit as its broker and worker."""

import django

from bench.compare.programs.project.celery import app, occupy_slot

django.setup()


def enqueue_task(name: str, number: int) -> None:
    app.tasks[name].delay(number)


def occupy_slots(path: str, slots: int) -> None:
    for _ in range(slots):
        occupy_slot.delay(path, slots)
