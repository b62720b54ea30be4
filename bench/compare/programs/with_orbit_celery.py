"""Celery with Orbit as its broker and worker."""

import django
from django.core.management import call_command
from django.db import connection, transaction

from bench.compare.programs.project.celery import app, occupy_slot, work

django.setup()


def enqueue(number: int) -> None:
    work.delay(number)


def enqueue_task(name: str, number: int) -> None:
    app.tasks[name].delay(number)


@transaction.atomic
def fill_at_once(count: int) -> None:
    for number in range(count):
        enqueue(number)


def occupy_slots(path: str, slots: int) -> None:
    for _ in range(slots):
        occupy_slot.delay(path, slots)


def migrate() -> None:
    call_command("migrate", verbosity=0)


def clear() -> None:
    with connection.constraint_checks_disabled(), connection.cursor() as cursor:
        for table in ("orbit_outbox_outboxentry", "orbit_celery_delivery"):
            cursor.execute(f"TRUNCATE {table}")
