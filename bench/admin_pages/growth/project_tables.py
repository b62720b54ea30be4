"""Runs a project's calls and background jobs on long tables of entries, completion records and deliveries."""

import secrets
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

from django.db import connection, transaction
from django.db.models import Model
from django.utils import timezone

from bench.admin_pages.growth import Case
from orbit_sdk import SubmitTask
from orbit_sdk.contract.outbox.table import BEFORE_ALL_KEYS, BY_AGE, BY_PRIORITY
from orbit_sdk.contrib.celery.models import UNFINISHED, Delivery, DeliveryState
from orbit_sdk.contrib.celery.storage import deliveries
from orbit_sdk.contrib.django.checks import outbox_checks
from orbit_sdk.contrib.django.models import CompletionRecord, OutboxEntry, OutboxState
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.relay.relay import ProjectTable
from orbit_sdk.contrib.django.server.identity import DatabaseGuard
from orbit_sdk.contrib.django.server.models import NodeDatabase
from orbit_sdk.contrib.django.worker.admin_mail import find_refusals
from orbit_sdk.contrib.django.worker.failures import FailedEntries

TASK = SubmitTask("default", "history", None)


def cases() -> Iterator[Case]:
    if not Delivery.objects.filter(queue="history").exists():
        _add_history()
    table = ProjectTable("default", "")
    yield Case("The relay's first poll", lambda: ProjectTable("default", "").find_work(1).has_erasures)
    yield Case("The relay's poll", lambda: table.find_work(1).has_erasures)
    yield Case("The relay's look ahead", lambda: table.may_have_work_within(1) in (True, False))
    for order in (BY_AGE, BY_PRIORITY):
        yield Case(f"The relay's batch by {order[0]}", lambda order=order: table.find_backlog(order, 1).has_erasures)
    yield Case("The search for refusals to mail", lambda: find_refusals("") is None)
    failed = FailedEntries("")
    failed.watch([secrets.token_hex()])
    yield Case("The search for on_failure", lambda: len(list(failed.new())))
    yield Case("Retrying refused entries", lambda: entries.retry_all(OutboxEntry.objects.filter(destination="")))

    NodeDatabase.objects.get_or_create(namespace="history/main", defaults={"database_id": "0" * 32})
    guard = DatabaseGuard("default", "history/main", lambda: None)
    yield Case("Startup: the last sent task", lambda: guard.last_sent() is None)
    yield Case("Startup: unread entries", lambda: len(list(outbox_checks._check_unread_entries("default"))))

    key = secrets.token_hex()
    yield Case("Writing an entry", transaction.atomic(lambda: entries.submit(key, TASK).state))
    yield Case("Finding an entry", lambda: entries.find(entries.digest_of(key)[:32]) is None)
    OutboxEntry.objects.filter(key_digest=entries.digest_of(key)).delete()
    yield Case("Finding a completion record", CompletionRecord.objects.filter(key=key).exists)
    yield Case("Celery: the length of a queue", lambda: deliveries.queue_length("history"))
    yield Case("Celery: begun deliveries", Delivery.objects.filter(state__in=UNFINISHED, attempt__gt=0).exists)


def _add_history() -> None:
    then = timezone.now() - timedelta(days=2)
    entry = {"request": entries.encode_request(TASK), "next_attempt_at": then, "created_at": then, "updated_at": then}
    seconds = then.timestamp()
    with transaction.atomic():
        sent = OutboxEntry(state=OutboxState.SENT, task_id="1" * 32, **entry)
        _add(sent, key="task_id", key_digest="CONCAT(task_id, 'sent')")
        _add(
            OutboxEntry(
                state=OutboxState.REFUSED,
                error_code="CANCELED",
                superseded_by="1" * 32,
                fairness_hash=BEFORE_ALL_KEYS,
                **entry,
            ),
            key="task_id",
            key_digest="CONCAT(task_id, 'gone')",
        )
        _add(CompletionRecord(origin_time=int(seconds), used_at=timezone.now()), key="task_id")
        failure = Delivery(queue="history", state=DeliveryState.FAILURE, starts_at=seconds, check_at=seconds)
        _add(failure, reference="task_id", task_id="task_id", id_digest="task_id")
    with connection.cursor() as cursor:
        for model in (OutboxEntry, CompletionRecord, Delivery):
            cursor.execute(f"{'ANALYZE TABLE' if connection.vendor == 'mysql' else 'ANALYZE'} {model._meta.db_table}")


def _add(row: Model, **expressions: str) -> None:
    """Inserts a copy of the row for a sixteenth of Orbit's tasks. The expressions use the task's columns."""
    columns, values = [], []
    parameters: list[Any] = []
    for field in row._meta.concrete_fields:
        if field is not row._meta.auto_field:
            columns.append(connection.ops.quote_name(field.column))
            values.append(expressions.get(field.column, "%s"))
            if field.column not in expressions:
                parameters.append(field.get_db_prep_save(getattr(row, field.attname), connection))
    tasks = (
        "orbit.orbit_task"
        if connection.vendor == "postgresql"
        else f"{connection.settings_dict['NAME']}_orbit.orbit_task"
    )
    with connection.cursor() as cursor:
        cursor.execute(
            f"INSERT INTO {row._meta.db_table} ({', '.join(columns)}) SELECT {', '.join(values)} FROM {tasks}"
            " WHERE task_id LIKE %s",
            [*parameters, "%0"],
        )
