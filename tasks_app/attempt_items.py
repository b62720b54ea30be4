"""What workers ask for about attempts (start, renew, step, finish), and what each item is answered. Values only.

The worker protocol makes them, the domain answers them (`domain/tasks/attempts.py`).
"""

from __future__ import annotations

import hashlib
import json
from dataclasses import dataclass
from enum import Enum

from tasks_app.endings import Report
from tasks_app.states import TaskState


class Answer(Enum):
    """What became of one item. The words are those of the worker protocol."""

    STARTED = "STARTED"
    LEASE_LOST = "LEASE_LOST"
    CANCELED = "CANCELED"
    EXPIRED = "EXPIRED"
    QUEUE_PAUSED = "QUEUE_PAUSED"
    LIMITED = "LIMITED"
    RENEWED = "RENEWED"
    RECORDED = "RECORDED"
    COMMITTED = "COMMITTED"
    ALREADY = "ALREADY"
    INVALID = "INVALID"
    RELEASED = "RELEASED"
    LOST = "LOST"
    LOCKED = "LOCKED"  # never told to a worker


@dataclass(frozen=True, slots=True)
class Held:
    """An attempt as its holder names it. `task_id` was remembered with the offer, or found by `locate`.

    `unsent`: it was started by its claim, and its worker was never told of it.
    """

    task_id: str
    attempt_id: str
    fencing_token: int
    namespace_id: str
    unsent: bool = False


@dataclass(frozen=True, slots=True)
class Starter:
    """On whose behalf attempts start: checked in the transaction that starts them."""

    credential_id: str
    session_id: str
    worker_name: str
    knows_steps: bool = False


@dataclass(frozen=True, slots=True)
class StartItem:
    held: Held
    starter: Starter


@dataclass(frozen=True, slots=True)
class RenewItem:
    held: Held
    percent: int | None = None
    message: str | None = None
    with_event: bool = True  # False: the progress is kept, and the event feed does not tell of it


class StepEvent(Enum):
    """What a worker says of a step."""

    BEGUN = "BEGUN"  # it must not run twice, and begins once this is recorded
    DONE = "DONE"
    UNDONE = "UNDONE"  # it certainly had no effect


@dataclass(frozen=True, slots=True)
class StepItem:
    """`result` is JSON text, exactly as reported; only with DONE."""

    held: Held
    name: str
    event: StepEvent
    result: str | None = None


@dataclass(frozen=True, slots=True)
class RecordedStep:
    """A step as the next attempt is told of it."""

    name: str
    is_open: bool
    result: str | None


@dataclass(frozen=True, slots=True)
class Wait:
    """What a task waits for: the first of these. `until` is an instant (microseconds)."""

    until: int | None = None
    signals: tuple[str, ...] = ()
    children: bool = False


@dataclass(frozen=True, slots=True)
class FinishItem:
    """`result` and `error_details` are JSON text, exactly as reported."""

    held: Held
    report: Report
    result: str | None = None
    error_code: str | None = None
    error_message: str | None = None
    error_details: str | None = None
    retryable: bool = True
    retry_after_ms: int | None = None
    wait: Wait | None = None  # exactly with WAITING
    connection_id: str = ""  # that has a slot free afterwards

    def digest(self) -> bytes:
        """What the report says, to know a repeat of it."""
        content = [self.report.value, self.result, self.error_code, self.error_message, self.error_details,
                   self.retryable, self.retry_after_ms]  # fmt: skip
        if self.wait is not None:
            content += [self.wait.until, self.wait.children, *self.wait.signals]
        return hashlib.sha256(json.dumps(content).encode()).digest()

    def error_json(self) -> str | None:
        if self.error_code is None:
            return None
        return error_json(self.error_code, self.error_message or "", self.error_details)


def error_json(code: str, message: str, details: str | None = None) -> str:
    """The stored form of an error; `details` is spliced in as it was written, so that its digits survive."""
    head = json.dumps({"code": code, "message": message}, ensure_ascii=False)
    return head if details is None else f'{head[:-1]}, "details": {details}}}'


@dataclass(frozen=True, slots=True)
class Result:
    """The answer to one item, with what belongs to it."""

    attempt_id: str
    answer: Answer
    lease_until: int | None = None
    cancel_requested: bool = False
    state: TaskState | None = None
    revision: int | None = None
    message: str | None = None  # INVALID: why
    code: str = "INVALID_ARGUMENT"  # INVALID
    steps: tuple[RecordedStep, ...] = ()  # STARTED, for a worker that knows them
