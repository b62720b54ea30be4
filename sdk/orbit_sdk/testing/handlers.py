"""Running a handler in process, as a worker would."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

from orbit_sdk.instants import format_instant
from orbit_sdk.jsoncodec import Numbers, decode, encode
from orbit_sdk.models.batches import BatchItem
from orbit_sdk.models.tasks import Accepted, Receipt, SubmitTask, TaskError
from orbit_sdk.wire import without_none
from orbit_sdk.worker.context import Context, OfferedTask
from orbit_sdk.worker.execution import execute, execute_coroutine
from orbit_sdk.worker.handlers import Handler, Handlers, RunIn
from orbit_sdk.worker.outcomes import Report
from orbit_sdk.worker.publishing import ChildPublisher
from orbit_sdk.worker.steps import Steps

_QUEUE_ID = "0" * 32
_TASK_ID = "1" * 32  # unless another one is named, runs are attempts of one task


@dataclass(frozen=True)
class HandlerRun:
    """How a handler ended: what `finish` would say of it, and what it did on the way.

    `outcome` is SUCCEEDED, FAILED, CANCELED, UNKNOWN or WAITING (for `wait`); `retry_after` is in seconds; `progress`
    holds (percent, message) pairs; `published` holds (key, task) pairs of children; `steps` are all that are recorded
    by then, with their results.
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


class _Recorder(ChildPublisher):
    """Accepts every child and remembers it."""

    def __init__(self) -> None:
        self.published: list[tuple[str, SubmitTask]] = []

    def publish(self, key: str, task: SubmitTask) -> Accepted:
        self.published.append((key, task))
        receipt = Receipt(secrets.token_hex(16), task.queue, "1", datetime.now(UTC), deduplicated=False)
        return Accepted(receipt=receipt, task=None, request_id=secrets.token_hex(16))

    def publish_all(self, items: Sequence[BatchItem]) -> list[str]:
        return [self.publish(item.key, item.task).task_id for item in items]

    def outcomes(self, task_ids: Sequence[str]) -> None:
        """They were not run."""


class Died(BaseException):
    """The worker of an in-memory attempt is gone. (An event loop lets no SystemExit of a branch be caught.)"""


class RecordingContext(Context):
    """A context that keeps what it was told."""

    def __init__(
        self,
        recorded: Mapping[str, Any],
        *,
        in_coroutine: bool,
        now: Callable[[], datetime],
        dies: tuple[str, str] | None,
        **members: Any,
    ) -> None:
        """`recorded` are the results that earlier attempts left, by step. The worker `dies` (step, "after") it is
        recorded, or (step, "report") before."""
        self.reported: list[tuple[int, str | None]] = []
        super().__init__(**members, on_progress=self.reported.append)
        self.recorded = dict(recorded)
        self.open_step: str | None = None
        self.dies = dies
        self.has_died = False
        told = [{"name": name, "state": "DONE", "result": result} for name, result in recorded.items()]
        self._steps = Steps(self.task, told, self._tell, in_coroutine=in_coroutine, now=now)

    def _tell(self, name: str, event: str, result: str | None) -> Future[None]:
        if self.has_died or (self.dies == (name, "report") and event == "DONE"):
            raise self._death()
        self.open_step = name if event == "BEGUN" else None if name == self.open_step else self.open_step
        if event == "DONE":
            self.recorded[name] = decode(result or "null")
            if self.dies == (name, "after"):
                raise self._death()
        committed: Future[None] = Future()
        committed.set_result(None)
        return committed

    def _death(self) -> BaseException:
        self.has_died = True
        return Died()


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
    """Run a handler, plain or coroutine, with a payload that went through JSON as it would on the wire.

    Typed payloads are checked, exceptions become outcomes, results go through JSON too. With `cancel_reason` (such as
    "REQUESTED") the attempt was asked to stop before it began. Children are recorded, not submitted. `steps` are
    the results that earlier attempts recorded, by step.
    """
    handler = Handlers().add(function, name="handler.under.test", version="v1")
    members = without_none(
        {
            "task_id": task_id or _TASK_ID,
            "queue_id": _QUEUE_ID,
            "handler": handler.name,
            "handler_version": handler.version,
            "payload_version": "v1",
            "priority": priority,
            "attempt": attempt,
            "available_at": format_instant(datetime.now(UTC)),
            "resource_key": resource_key,
            "deadline_at": None if deadline_at is None else format_instant(deadline_at),
        }
    )
    recorder = _Recorder()
    context, report = run_offer(
        handler,
        {**members, "payload": payload},
        fencing_token=str(attempt),
        publisher=recorder,
        cancel_reason=cancel_reason,
        decimals=decimals,
        steps=steps or {},
    )
    numbers = Numbers.DECIMAL if decimals else Numbers.EXACT
    details = None if report.details is None else decode(report.details, numbers=numbers)
    return HandlerRun(
        outcome=report.outcome,
        result=None if report.result is None else decode(report.result, numbers=numbers),
        error=None if report.code is None else TaskError(report.code, report.message, details),
        retryable=report.outcome == "FAILED" and report.retryable,
        retry_after=None if report.retry_after_ms is None else report.retry_after_ms / 1000,
        progress=tuple(context.reported),
        published=tuple(recorder.published),
        steps=context.recorded,
        wait=None if report.wait is None else decode(report.wait),
    )


def run_offer(
    handler: Handler,
    members: dict[str, Any],
    *,
    fencing_token: str,
    publisher: ChildPublisher,
    cancel_reason: str | None = None,
    decimals: bool = False,
    steps: Mapping[str, Any] | None = None,
    dies: tuple[str, str] | None = None,
    now: Callable[[], datetime] = lambda: datetime.now(UTC),
) -> tuple[RecordingContext, Report]:
    """Run the handler of an offer in this thread (a coroutine in an event loop of its own)."""
    numbers = Numbers.DECIMAL if decimals else Numbers.EXACT
    context = RecordingContext(
        steps or {},
        in_coroutine=handler.run_in is RunIn.COROUTINE,
        now=now,
        dies=dies,
        attempt_id=secrets.token_hex(16),
        fencing_token=fencing_token,
        task=OfferedTask(decode(encode(members), numbers=numbers)),
        publisher=publisher,
    )
    if cancel_reason is not None:
        context._cancel(cancel_reason)
    if handler.run_in is RunIn.COROUTINE:
        return context, asyncio.run(_cancelled_or_not(handler, context))
    return context, execute(handler, context, with_traceback=True)


async def _cancelled_or_not(handler: Handler, context: Context) -> Report:
    if context.cancelled:
        task = asyncio.current_task()
        assert task is not None  # noqa: S101 (asyncio.run makes one)
        task.cancel()
    return await execute_coroutine(handler, context, with_traceback=True)
