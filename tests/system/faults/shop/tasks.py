"""The project's tasks. The first argument of each is the label of its enqueue."""

import functools
import os
import time
from pathlib import Path
from typing import Any

from orbit_sdk import Debounce, RetryPolicy
from orbit_sdk.contrib.django import task
from tests.system.faults.auditor import History

RETRY = RetryPolicy.safe(20, initial_backoff_ms=50, max_backoff_ms=500)
WAIT_MS, MAX_WAIT_MS = 800, 2_000


@task(takes_context=True, retry=RETRY, key=lambda label: f"invoice/{label}")
def invoice(context: Any, label: str) -> None:
    _work(context, label)


@task(takes_context=True, retry=RETRY, fairness_key=lambda label, customer: customer)
def confirm(context: Any, label: str, customer: str) -> None:
    _work(context, label)


@task(
    takes_context=True,
    retry=RETRY,
    fairness_key=lambda label, customer, debounce: customer,
    debounce=Debounce(lambda label, customer, debounce: debounce["key"], WAIT_MS / 1000, MAX_WAIT_MS / 1000),
)
def reindex(context: Any, label: str, customer: str, debounce: dict[str, Any]) -> None:
    _work(context, label)


@task(takes_context=True, retry=RETRY, unique=lambda label, reminder: reminder)
def remind(context: Any, label: str, reminder: str) -> None:
    _work(context, label, seconds=0.2)  # so that some cancels find it running


@functools.cache
def history() -> History:
    return History(Path(os.environ["PROJECT_HISTORY"]))


def _work(context: Any, label: str, seconds: float = 0.02) -> None:
    history().write("started", attempt_id=context.attempt_id, task_id=context.task.task_id, label=label)
    time.sleep(seconds)
    history().write("ended", attempt_id=context.attempt_id)
