"""Spaces the starts of a task evenly, across all workers."""

import time

from celery import Task
from celery.utils.time import rate
from django.db import transaction

from orbit_sdk.contrib.celery.models import RateLimit
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.encoding.references import reference_of

SLEEP_SECONDS_MAX = 0.3  # A task that must wait longer frees its slot.
WAIT_SECONDS_MAX = 3600.0  # The tasks ahead of it may be canceled meanwhile.
LATE_SECONDS_MAX = 5.0  # If a start stays unused for longer, no task is waiting for it.


def take_start(task: Task) -> float | None:
    """Return None once the task may start, or else the time at which it should ask again."""
    per_second = 0 if task.app.conf.worker_disable_rate_limits else rate(task.rate_limit)
    if not per_second:
        return None
    interval, digest = 1 / per_second, reference_of(task.name)
    row = RateLimit.objects.filter(name_digest=digest)
    RateLimit.objects.bulk_create([RateLimit(name_digest=digest)], ignore_conflicts=True)
    with transaction.atomic(using=row.db):
        entries.begin_writing(row.db)
        limit, now = row.select_for_update().get(), time.time()
        start = max(now, limit.next_start)
        if start > now + SLEEP_SECONDS_MAX:
            turn = min(max(start, limit.next_turn), now + WAIT_SECONDS_MAX)
            row.update(next_turn=turn + interval)
            return turn
        was_idle = now > limit.next_start + LATE_SECONDS_MAX
        row.update(next_start=start + interval, next_turn=0.0 if was_idle else limit.next_turn)
    time.sleep(max(0.0, start - time.time()))
    return None
