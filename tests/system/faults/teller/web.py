"""Stands in for a web process: enqueues the run's tasks at a steady rate.

The arguments are the number of transfers, and how many of them to enqueue per second.
"""

import sys
import time
from importlib import import_module
from pathlib import Path

import django
from django.db import Error, connection

from orbit_sdk import RetryPolicy
from tests.system.faults.audit_outcomes import CHARGE, LAST_TRY, TRANSFER, references

BACKLOG_MAX = 300  # A long queue would delay every inquiry, and so hide one that comes too early.


def main(transfers: int, rate: int) -> None:
    django.setup()
    tasks, models = (import_module(f"tests.system.faults.teller.{name}") for name in ("tasks", "models"))
    kinds = {TRANSFER: tasks.transfer, LAST_TRY: tasks.transfer.using(retry=RetryPolicy.safe(1)), CHARGE: tasks.charge}
    models.Account.objects.bulk_create(models.Account(pk=number + 1) for number in range(tasks.ACCOUNTS))
    enqueued = 0
    while enqueued < transfers and not Path("stop").exists():
        time.sleep(1)
        numbers = range(enqueued, min(enqueued + rate, transfers))
        try:
            if enqueued - models.Booking.objects.filter(reference__startswith=TRANSFER).count() < BACKLOG_MAX:
                for kind, task in kinds.items():
                    task.enqueue_many([((reference,), {}) for reference in references(kind, numbers)])
                enqueued = numbers.stop
                tasks.history().write("enqueued", transfers=enqueued)
        except Error as error:
            print(f"repeating the batch with the same keys: {error}")
            connection.close()


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]))
