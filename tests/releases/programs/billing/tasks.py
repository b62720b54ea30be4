"""The project's tasks. Each run leaves a row, so a repeated run is a duplicate."""

from dataclasses import dataclass
from datetime import date, timedelta
from pathlib import Path

from bank.models import Effect
from bank.tasks import record
from celery import shared_task
from django.utils import translation

from orbit_sdk.contrib.django import task


@shared_task
def add(a, b, *, name):
    record(name)
    return a + b


@shared_task
def collect(values):
    record("chord body")
    return values


@shared_task(queue="held")
def length(text):
    record("large")
    return len(text)


@shared_task(bind=True, max_retries=None)
def remind(self, text):
    if not self.request.retries:
        record("reminder 0")
    if not Path("upgraded").exists():
        raise self.retry(args=["changed"], countdown=5)
    record("reminder 1")
    return text


@shared_task(queue="held")
def decline():
    record("rolled back")
    raise ValueError("declined")


@shared_task
def report_failure(request, error, traceback):
    record(f"errback {error}")


@shared_task(queue="held")
def refresh(name):
    return record(name)


@dataclass
class Invoice:
    number: int
    issued: date


@task(atomic="archive", queue_name="held")
def archive(invoice: Invoice, term: timedelta) -> date:
    Effect.objects.using("archive").create(name=f"{invoice.number} {translation.get_language()}")
    return invoice.issued + term


@task(unique=True, queue_name="held")
def sync(name, full=False, pages=10):
    return record(name)
