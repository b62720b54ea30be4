"""Deliveries and scans that end as their argument `fate` says, and the task that is called when a delivery fails."""

import functools
import os
import random
import signal
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Literal

from orbit_sdk import RetryPolicy, Snooze, Unknown
from orbit_sdk.contrib.django import task
from tests.system.faults.auditor import History

RETRY = RetryPolicy.safe(20, initial_backoff_ms=50, max_backoff_ms=500)
TWICE = RetryPolicy.safe(2, initial_backoff_ms=50)
ON_FAILURE = f"{__name__}.notify"
SNOOZES = 3  # more than any delivery has attempts
HOLD_SECONDS = 3.0


@task(takes_context=True, retry=TWICE, on_failure=ON_FAILURE)
def deliver(context: Any, parcel: str, fate: str) -> None:
    _meet(context, fate)


@task(takes_context=True, on_failure=ON_FAILURE)
def deliver_once(context: Any, parcel: str, fate: str) -> None:
    _meet(context, fate)


@task(takes_context=True, retry=RetryPolicy.safe(1), process=True, on_failure=ON_FAILURE)
def deliver_in_child(context: Any, parcel: str, fate: str) -> None:
    _meet(context, fate)


@task(takes_context=True, retry=RETRY)
def notify(context: Any, parcel: str, fate: str, state: str, error: dict[str, str] | None) -> None:
    _meet(context, "arrives")


@task(takes_context=True, retry=TWICE)
def scan(context: Any, name: str, fate: str) -> None:
    _meet(context, fate)


@task(takes_context=True, retry=TWICE, sequence_key="no route", sequence_on_failure="continue")
def scan_or_skip(context: Any, name: str, fate: str) -> None:
    _meet(context, fate)


@functools.cache
def history() -> History:
    return History(Path(os.environ["PROJECT_HISTORY"]))


def _meet(context: Any, fate: str) -> None:
    history().write("started", attempt_id=context.attempt_id, task_id=context.task.task_id)
    time.sleep(2 if fate == "lingers" else 0.05)
    match fate:
        case "raises":
            raise RuntimeError("nobody is at home")
        case "stumbles" if random.random() < 0.7:
            raise RuntimeError("the label is unreadable")
        case "needs a replay" if not _is_replay(context):
            raise RuntimeError("the scanner is broken")
        case "dies":
            os.kill(os.getpid(), signal.SIGKILL)
        case "vanishes":
            raise Unknown("the driver does not answer")
        case "expires":
            raise _snooze(context, 60)
        case "snoozes" if context.attempt <= SNOOZES:
            raise _snooze(context, 1)
        case "holds its queue" if context.attempt == 1:
            raise _snooze(context, HOLD_SECONDS, "queue")
        case "holds its key" if context.attempt == 1:
            raise _snooze(context, HOLD_SECONDS, "fairness_key")


def _is_replay(context: Any) -> bool:
    return scan.get_backend().client.get_task(context.task.task_id).replayed_from is not None


def _snooze(context: Any, seconds: float, hold: Literal["queue", "fairness_key"] | None = None) -> Snooze:
    until = time.time() + seconds
    history().write("snoozed", attempt_id=context.attempt_id, until=until, hold=hold)
    return Snooze(datetime.fromtimestamp(until, UTC), hold=hold)
