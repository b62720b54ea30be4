# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F401
import os
import time
from celery import shared_task
from django.db import transaction
from orbit_sdk.contrib.celery.models import Delivery
from orbit_sdk.contrib.django.sharing import leases
from orbit_sdk.contrib.django.models import JobLease
from orbit_sdk.tasks import endings

# A stall of the test machine must not end a lease.
leases.SharedJobLease.__init__.__kwdefaults__["term_seconds"] = 3600
watch = endings.watch


def note(name, values):
    with open(name, "a") as file:
        file.write("".join(f"{value}\n" for value in values))


def noting_endings(*arguments, **filters):
    page = watch(*arguments, **filters)
    note("ended", [ending.task_id for ending in page if ending.event_type.name == "SUCCEEDED"])
    return page


def noting_refresh(self, refresh=leases.SharedJobLease.refresh, **options):
    refresh(self, **options)
    if self._job.startswith("relay"):
        note(f"relay-{os.getpid()}", [])


leases.SharedJobLease.refresh = noting_refresh
endings.watch = noting_endings


@shared_task(ignore_result=True)
def work(number):
    note("ran", [number])


def send(count):
    for number in range(5):
        work.delay(number)
        time.sleep(0.3)
    with transaction.atomic():
        for number in range(5, count):
            work.delay(number)


def holders():
    return {row.job.split(":")[0]: int(row.holder.split(":")[1]) for row in JobLease.objects.exclude(holder="")}
