"""Enforces Celery's `rate_limit` by spacing the starts of a task evenly, across all workers.

With the limit "6/m", one call may start every 10 seconds, which is the *interval*. A call that comes too early goes
back to Orbit with a *turn*: a time at which to ask again. Turns are one interval apart, so that a backlog does not ask
all at once.
"""

import threading
import time

from celery import Celery, Task
from celery.utils.time import rate

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contrib.celery.models import RateLimit
from orbit_sdk.contrib.celery.storage.statements import read_committed
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.worker.polling import poll
from orbit_sdk.encoding.names import reference_of
from orbit_sdk.encoding.wire import post
from orbit_sdk.worker.worker import Worker

SLEEP_SECONDS_MAX = 0.3  # A task that must wait longer frees its slot.
WAIT_SECONDS_MAX = 3600.0
LATE_SECONDS_MAX = 5.0  # If a start stays unused for longer, no task is waiting for it.
CLOCK_SKEW_SECONDS_MAX = 30.0  # how far the clock of the worker that stored `next_start` may be ahead
# A check of `shorten_waits` fills the starts of the next 15 seconds. This pause is shorter, so that none is left
# unused.
CHECK_SECONDS = 10.0
# after a check that has moved many calls, because more probably remain
CATCH_UP_SECONDS = 1.0
ADVANCED_MANY = 100


def take_start(task: Task) -> float | None:
    """Take the task's next start for the calling attempt, sleep until then, and return None.

    If that start is more than SLEEP_SECONDS_MAX away, take nothing, and return the time at which to ask again.
    """
    interval = _interval(task)
    if not interval:
        return None
    digest = reference_of(task.name)
    row = RateLimit.objects.filter(name_digest=digest)
    RateLimit.objects.bulk_create([RateLimit(name_digest=digest)], ignore_conflicts=True)
    with read_committed():
        entries.begin_writing(row.db)
        limit = row.select_for_update().get()
        now = time.time()
        start = _next_start(limit, interval, now)
        if start > now + SLEEP_SECONDS_MAX:
            turn = min(max(start, limit.next_turn), now + WAIT_SECONDS_MAX)
            row.update(next_turn=turn + interval)
            return turn
        was_idle = now > limit.next_start + LATE_SECONDS_MAX
        # After an idle time, the calls that got turns are gone, and new calls must not wait behind them.
        next_turn = min(limit.next_turn, now) if was_idle else limit.next_turn
        row.update(next_start=start + interval, next_turn=next_turn)
    time.sleep(max(0.0, start - time.time()))
    return None


def shorten_waits(app: Celery, worker: Worker, client: OrbitClient, stopping: threading.Event) -> None:
    """Keep asking Orbit to wake waiting tasks earlier if their limits allow it. This is a background job.

    A task's turn is too late if its limit was raised or removed, or if tasks ahead of it were canceled.
    """
    tasks_by_digest = {reference_of(name): task for name, task in app.tasks.copy().items()}

    def check() -> float:
        since = time.time() - WAIT_SECONDS_MAX
        recent_limits = [
            limit for limit in RateLimit.objects.filter(next_start__gt=since) if limit.pk in tasks_by_digest
        ]
        if not recent_limits and not any(task.rate_limit for task in tasks_by_digest.values()):
            stopping.set()  # There is no limit to watch. This event stops only this job, not the worker.
        advanced_count = 0
        for limit in recent_limits:
            has_given_turns = limit.next_turn > since
            if has_given_turns:
                advanced_count += _advance(tasks_by_digest[limit.pk], limit, worker, client)
        return CATCH_UP_SECONDS if advanced_count >= ADVANCED_MANY else CHECK_SECONDS

    poll(stopping, check, "shorten the waits for rate limits", shares_connection=True)


def _advance(task: Task, limit: RateLimit, worker: Worker, client: OrbitClient) -> int:
    """Ask Orbit to move waiting calls to the next free starts, and return how many moved."""
    interval, now = _interval(task), time.time()
    start = _next_start(limit, interval, now)
    if 0 <= now - limit.next_start < LATE_SECONDS_MAX:  # A call is probably about to take this start, so skip it.
        start += interval
    request = {
        "queue_ids": worker.queue_ids,
        "handler": task.name,
        "delay_ms": round((start - now) * 1000),
        "interval_ms": round(interval * 1000),
    }
    return client.call(post("/v1/tasks:advance", request, lambda answer: int(answer.member("advanced", int))))


def _interval(task: Task) -> float:
    per_second = 0 if not task.rate_limit or task.app.conf.worker_disable_rate_limits else rate(task.rate_limit)
    return 1 / per_second if per_second else 0.0


def _next_start(limit: RateLimit, interval: float, now: float) -> float:
    """Ignore a stored start that dates from a lower limit, or a change from "1/h" to "10/s" could take an hour."""
    is_outdated = not interval or limit.next_start > now + interval + CLOCK_SKEW_SECONDS_MAX
    return now if is_outdated else max(now, limit.next_start)
