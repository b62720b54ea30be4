"""Runs a handler in the calling thread, as a worker would."""

import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

from orbit_sdk.credentials import Credentials
from orbit_sdk.encoding.jsoncodec import Numbers, decode
from orbit_sdk.encoding.text_forms import format_instant
from orbit_sdk.models.batches import BatchItem
from orbit_sdk.models.tasks import Accepted, Receipt, SubmitTask, TaskError
from orbit_sdk.testing.simulation.attempts import LocalAttempt
from orbit_sdk.worker.handling.handlers import Handlers
from orbit_sdk.worker.workflows.publishing import ChildPublisher


@dataclass(frozen=True)
class HandlerRun:
    """The outcome of a handler run, and what the handler reported while running.

    `outcome` is SUCCEEDED, FAILED, CANCELED, UNKNOWN or WAITING (see `wait`). `retry_after` is in seconds. `progress`
    holds (percent, message) pairs, `published` holds (key, task) pairs for child tasks, and `steps` holds all recorded
    steps with their results. After `Snooze`, the outcome is WAITING, with `snooze` (in seconds) and `hold`.
    """

    outcome: str
    result: Any = None
    error: TaskError | None = None
    retryable: bool = False
    retry_after: float | None = None
    progress: tuple[tuple[int, str | None], ...] = ()
    published: tuple[tuple[str, SubmitTask], ...] = ()
    steps: Mapping[str, Any] = field(default_factory=dict)
    wait: Mapping[str, Any] | None = None
    snooze: float | None = None
    hold: str | None = None


class _Recorder(ChildPublisher):
    """Records child tasks instead of submitting them."""

    def __init__(self) -> None:
        super().__init__(Credentials("http://in-memory.invalid", "in-memory"))
        self.published: list[tuple[str, SubmitTask]] = []

    def queue_id(self, queue: str) -> str:
        return queue

    def publish(self, key: str, task: SubmitTask) -> Accepted:
        self.published.append((key, task))
        receipt = Receipt(secrets.token_hex(16), task.queue, "1", datetime.now(UTC), deduplicated=False)
        return Accepted(receipt=receipt, task=None, request_id=secrets.token_hex(16))

    def publish_all(self, items: Sequence[BatchItem]) -> list[str]:
        return [self.publish(item.key, item.task).task_id for item in items]

    def find(self, key: str) -> None:
        """No earlier attempt has submitted a child."""

    def outcomes(self, task_ids: Sequence[str]) -> None:
        """There are no outcomes, because recorded children never run."""


def run_handler(
    function: Callable[..., Any],
    payload: Any,
    *,
    priority: int = 0,
    attempt: int = 1,
    task_id: str | None = None,
    resource_key: str | None = None,
    deadline_at: datetime | None = None,
    cancel_reason: str | None = None,
    decimals: bool = False,
    steps: Mapping[str, Any] | None = None,
) -> HandlerRun:
    """Run a sync or async handler as a worker would.

    The payload and result are passed through JSON, typed payloads are validated, and exceptions become outcomes. Child
    tasks are recorded but not submitted.

    Set `cancel_reason` (such as "REQUESTED") to start the attempt already asked to stop. `steps` maps step names to
    results recorded by earlier attempts.
    """
    handler = Handlers().add(function, name="handler.under.test", version="v1")
    # Completion records are found by `origin`. Without `task_id` it is random, so that no run finds an earlier one's.
    offer = {
        "task_id": task_id or "1" * 32,  # unless another one is named, all runs are attempts of one task
        "origin": f"{task_id or secrets.token_hex(16)}:0",
        "queue_id": "0" * 32,
        "handler": handler.name,
        "handler_version": handler.version,
        "payload_version": "v1",
        "payload": payload,
        "priority": priority,
        "attempt": attempt,
        "available_at": format_instant(datetime.now(UTC)),
        "resource_key": resource_key,
        "deadline_at": None if deadline_at is None else format_instant(deadline_at),
    }
    numbers = Numbers.DECIMAL if decimals else Numbers.EXACT
    recorder = _Recorder()
    local = LocalAttempt(handler, offer, publisher=recorder, numbers=numbers, steps=steps or {})
    if cancel_reason is not None:
        local.context._cancel(cancel_reason)
    report = local.run()
    details = None if report.details is None else decode(report.details, numbers=numbers)
    return HandlerRun(
        outcome=report.outcome,
        result=None if report.result is None else decode(report.result, numbers=numbers),
        error=None if report.code is None else TaskError(report.code, report.message, details),
        retryable=report.outcome == "FAILED" and report.retryable,
        retry_after=None if report.retry_after_ms is None else report.retry_after_ms / 1000,
        progress=tuple(local.progress),
        published=tuple(recorder.published),
        steps=local.steps,
        wait=None if report.wait is None else decode(report.wait),
        snooze=None if report.snooze_ms is None else report.snooze_ms / 1000,
        hold=report.hold,
    )
