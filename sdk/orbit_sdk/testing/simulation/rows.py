"""Defines the rows of queues and tasks, and erases their sensitive payloads at the same times as the server."""

from collections.abc import Container, Mapping
from dataclasses import dataclass, field, fields
from datetime import datetime
from typing import Any

from orbit_sdk.contract.limits import ERASED_MESSAGE, RECONCILED_HOLD
from orbit_sdk.encoding.text_forms import format_instant
from orbit_sdk.encoding.typed_json import Model
from orbit_sdk.encoding.wire import without_none
from orbit_sdk.states import TaskState
from orbit_sdk.testing.simulation.fairness import KeySettings, QueueKeys


def as_json(row: object, model: type[Model]) -> dict[str, Any]:
    """Return a row in the API's form. A field of `model` that the row lacks is taken from its document."""
    submitted = getattr(row, "document", {})
    names = [model_field.name for model_field in fields(model)]  # type: ignore[arg-type]
    members = {name: getattr(row, name, submitted.get(name)) for name in names}
    if members.get("sensitive"):
        members["payload"] = None
    members["tags"] = list(members.get("tags") or ()) or None  # The API leaves out an empty list.
    non_null = without_none({**members, "revision": str(members["revision"])})
    return {name: format_instant(value) if isinstance(value, datetime) else value for name, value in non_null.items()}


@dataclass
class QueueRow:
    queue_id: str
    name: str
    created_at: datetime
    updated_at: datetime
    revision: int = 1
    paused: bool = False
    pause_reason: str | None = None
    max_unfinished: int | None = None
    max_running: int | None = None
    start_rate: dict[str, int] | None = None
    weight: int = 1
    default_priority: int | None = None
    retry_priority: str = "KEEP"
    key_max_running: int | None = None
    key_start_rate: dict[str, int] | None = None
    keys: QueueKeys = field(default_factory=QueueKeys)
    deleted_at: datetime | None = None
    held_until: datetime | None = None

    def hold(self, scope: str, key: str | None, until: datetime) -> None:
        if scope == "queue":
            self.held_until = max(until, self.held_until or until)
        elif key is not None:
            self.keys.holds[key] = max(until, self.keys.holds.get(key, until))

    def drop_ended_holds(self, now: datetime) -> None:
        self.keys.holds = {key: until for key, until in self.keys.holds.items() if until > now}
        if self.held_until is not None and self.held_until <= now:
            self.held_until = None

    @property
    def key_defaults(self) -> KeySettings:
        return KeySettings(max_running=self.key_max_running, start_rate=self.key_start_rate)


@dataclass
class TaskRow:
    task_id: str
    queue_id: str
    document: dict[str, Any]
    retry: dict[str, Any]
    priority: int
    created_at: datetime
    updated_at: datetime
    available_at: datetime
    deadline_at: datetime | None
    max_attempts: int
    parent_task_id: str | None
    state: TaskState
    fairness_key: str | None
    group_began_at: int  # when the first task of its debounce group began to wait, in microseconds
    revision: int = 1
    attempts: int = 0
    losses: int = 0  # attempts whose worker was lost, since its last wait
    waits: int = 0  # The attempts that ended in a wait, such as a sleep. Each has added one to `max_attempts`.
    finished_at: datetime | None = None
    result: Any = None
    error: dict[str, Any] | None = None
    cancel_requested: bool = False
    replayed_from: str | None = None
    replayed_as: str | None = None
    first_task_id: str | None = None  # for a replay that does not start over: the task that began its work
    superseded_by: str | None = None
    dismissed: bool = False
    sensitive: bool | None = None
    tags: tuple[str, ...] = ()
    erased_at: datetime | None = None
    # For `RECONCILED_HOLD` after a settlement, `on_settled` may still need the payload.
    reconciled_at: datetime | None = None
    steps: dict[str, Any] = field(default_factory=dict)
    has_lasting_step: bool = False  # It has completed a once-only or atomic step.
    has_undone: bool = False
    has_entered_result: bool = False  # An operator has entered the result of one of its steps.
    open_step: str | None = None
    step_reconcile: str | None = None  # JSON that names the open step's reconcile function and its arguments
    has_reconcile: bool = False
    is_asked_about: bool = False  # A reconcile function has not decided yet, and will be asked again.
    progress: dict[str, Any] | None = None
    wait: dict[str, Any] | None = None  # what a suspended task waits for: a time, signals or children
    history: list[dict[str, Any]] = field(default_factory=list)
    sequence_key: str | None = None
    sequence_on_failure: str | None = None  # "continue", or None if its failure halts the sequence
    place: int = 0  # its rank in its sequence, the lowest first; 0 if it is in none
    # Its own start time is kept here only while it waits behind the head of its sequence.
    due_at_turn: datetime | None = None

    @property
    def is_behind_head(self) -> bool:
        return self.state is TaskState.SCHEDULED and self.due_at_turn is not None

    @property
    def is_snoozed(self) -> bool:
        return self.state is TaskState.SCHEDULED and bool(self.history) and "snoozed_until" in self.history[-1]

    def is_past_deadline(self, at: datetime) -> bool:
        return self.deadline_at is not None and self.deadline_at <= at

    def stopped_state(self, now: datetime) -> TaskState | None:
        """Return the final state that a cancel or the deadline imposes on the task, if any."""
        if self.cancel_requested:
            return TaskState.CANCELED
        return TaskState.EXPIRED if self.is_past_deadline(now) else None


def erase_unneeded(tasks: Mapping[str, TaskRow], followed_ids: Container[str], now: datetime) -> None:
    """Erase each sensitive task whose payload no attempt, replay or follow-up task can need any more.

    `followed_ids` are the tasks that wait for their follow-up tasks.
    """
    for task in tasks.values():
        has_secrets = task.sensitive and task.erased_at is None
        if has_secrets and task.task_id not in followed_ids and not _needs_payload(tasks, task, now):
            _erase(task, now)


def _needs_payload(tasks: Mapping[str, TaskRow], task: TaskRow, now: datetime) -> bool:
    if _may_run(tasks, task) or (task.parent_task_id is not None and _may_run(tasks, tasks[task.parent_task_id])):
        return True
    return task.reconciled_at is not None and now < task.reconciled_at + RECONCILED_HOLD


def _may_run(tasks: Mapping[str, TaskRow], task: TaskRow) -> bool:
    """Whether the task's work may still run. A failed or canceled task counts, because it can be replayed."""
    while task.replayed_as is not None:
        task = tasks[task.replayed_as]
    return not (task.state is TaskState.SUCCEEDED or task.dismissed or task.superseded_by)


def _erase(task: TaskRow, now: datetime) -> None:
    """Erase the payload, and the step results and messages that may quote it."""
    task.document, task.erased_at = {**task.document, "payload": None}, now
    task.steps, task.step_reconcile = dict.fromkeys(task.steps), None
    task.progress = task.progress and {"percent": task.progress["percent"]}
    task.error = task.error and {"code": task.error["code"], "message": ERASED_MESSAGE}
    for attempt in task.history:
        if "error" in attempt:
            attempt["error"] = {"code": attempt["error"]["code"], "message": ERASED_MESSAGE}
