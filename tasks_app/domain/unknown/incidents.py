"""Groups the UNKNOWN tasks into incidents: the tasks of a namespace that have the same cause.

Incidents are computed from the tasks and their last attempts, so the transaction that ends a task writes nothing for
them. An incident ends when its last task is resolved.
"""

import hashlib
import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from typing import Any, Final

from django.db.models import Case, F, FilteredRelation, Q, When

from tasks_app.databases.index_hints import using_index
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.core.records.tags import with_tag
from tasks_app.domain.inquiries.status import needs_person
from tasks_app.instants import US_PER_SECOND, from_datetime
from tasks_app.limits import INQUIRY_OVERDUE_SECONDS
from tasks_app.models import Task
from tasks_app.rules.endings import ATTEMPT_TIMEOUT
from tasks_app.states import AttemptState, Steps

PAGE_PATH: Final = "/admin/tasks_app/task/unknown/"  # Sent alerts link to it.
READ_TASKS: Final = 2000


class Cause(StrEnum):
    WORKER_LOST = "WORKER_LOST"  # one incident for each worker session
    TIMEOUT = "TIMEOUT"  # one for each handler
    REPORTED = "REPORTED"  # the task raised Unknown, or ended with an open step; one for each handler
    RESTORED = "RESTORED"  # the database was restored from a backup; one for the namespace


@dataclass(frozen=True, slots=True)
class UnknownTask:
    task_id: str
    revision: int
    namespace_id: str
    queue_id: str
    handler: str
    error_code: str | None
    has_open_step: bool
    since: int
    cause: Cause
    session_id: str | None
    worker_name: str | None
    needs_person_since: int | None  # None while workers are asked about the outcome
    loss_code: str | None
    loss_message: str | None  # None for a sensitive task

    @property
    def needs_person(self) -> bool:
        return self.needs_person_since is not None

    @property
    def incident_id(self) -> str:
        if self.cause is Cause.WORKER_LOST:
            origin = self.session_id
        elif self.cause is Cause.RESTORED:
            origin = ""
        else:
            origin = self.handler
        return hashlib.sha256(f"{self.namespace_id} {self.cause} {origin}".encode()).hexdigest()[:32]


@dataclass(frozen=True, slots=True)
class Incident:
    incident_id: str
    namespace_id: str
    cause: Cause
    tasks: tuple[UnknownTask, ...]

    @property
    def first_at(self) -> int:
        return min(task.since for task in self.tasks)

    @property
    def last_at(self) -> int:
        return max(task.since for task in self.tasks)

    @property
    def workers(self) -> dict[str, str]:
        return {task.session_id: task.worker_name or task.session_id for task in self.tasks if task.session_id}

    @property
    def by_handler(self) -> dict[str, list[UnknownTask]]:
        groups: dict[str, list[UnknownTask]] = defaultdict(list)
        for task in self.tasks:
            groups[task.handler].append(task)
        return dict(sorted(groups.items(), key=lambda group: (-len(group[1]), group[0])))


def open_incidents(namespace_ids: Iterable[str]) -> list[Incident]:
    groups: dict[str, list[UnknownTask]] = defaultdict(list)
    for namespace_id in namespace_ids:
        for task in unknown_tasks(namespace_id):
            groups[task.incident_id].append(task)
    incidents = [Incident(key, tasks[0].namespace_id, tasks[0].cause, tuple(tasks)) for key, tasks in groups.items()]
    return sorted(incidents, key=lambda incident: (incident.first_at, incident.incident_id))


def unknown_tasks(namespace_id: str, *, after: str | None = "", tag: str | None = None) -> Iterator[UnknownTask]:
    """Yields a namespace's UNKNOWN tasks in the order of their IDs, beginning after the ID `after`.

    With None, nothing is yielded.
    """
    unknown = Task.objects.filter(namespace_id=namespace_id, attention="UNKNOWN").order_by("task_id")
    unknown = unknown.filter(with_tag(namespace_id, tag, final_states=()))
    last_attempt = FilteredRelation("starts", condition=Q(starts__number=F("attempts")))
    columns = ["task_id", "revision", "queue_id", "handler__handler", "error_code", "steps", "updated_at"]
    columns += ["last__state", "last__session_id", "last__worker_name", "last__finished_at"]
    columns += ["needs_person", "inquiry__due_at", "inquiry__asked_at", "loss", "is_sensitive"]
    annotated = unknown.annotate(last=last_attempt, needs_person=needs_person(database_now_us()))
    annotated = annotated.annotate(loss=Case(When(last__state=AttemptState.LOST, then=F("last__error"))))
    rows = using_index(annotated, "task_needing_attention").values(*columns)
    while after is not None:
        page = list(rows.filter(task_id__gt=after)[:READ_TASKS])
        for row in page:
            yield _unknown_task(namespace_id, row)
        is_last_page = len(page) != READ_TASKS
        after = None if is_last_page else page[-1]["task_id"]


def _unknown_task(namespace_id: str, row: Mapping[str, Any]) -> UnknownTask:
    cause = _cause(row["error_code"], row["last__state"])
    has_attempt = cause is not Cause.RESTORED  # A restore has erased the attempts after the backup.
    attempt_ended_at = row["last__finished_at"] if has_attempt else None
    since = from_datetime(attempt_ended_at or row["updated_at"])
    left_at = _left_to_person_at(row["inquiry__due_at"], row["inquiry__asked_at"])
    loss = reported_loss(row["loss"] if cause is Cause.WORKER_LOST else None)
    return UnknownTask(
        task_id=row["task_id"],
        revision=row["revision"],
        namespace_id=namespace_id,
        queue_id=row["queue_id"],
        handler=row["handler__handler"],
        error_code=row["error_code"],
        has_open_step=row["steps"] == Steps.OPEN,
        since=since,
        cause=cause,
        session_id=row["last__session_id"] if has_attempt else None,
        worker_name=row["last__worker_name"] if has_attempt else None,
        needs_person_since=max(since, left_at) if row["needs_person"] else None,
        loss_code=loss.get("code"),
        loss_message=None if row["is_sensitive"] else loss.get("message"),
    )


def reported_loss(error: str | None) -> dict[str, str]:
    """Returns the `code` and `message` that a worker reported for a LOST attempt. An expired lease has neither."""
    members = json.loads(error or "{}", parse_int=str)  # `details` may hold more digits than int() accepts.
    return {name: members[name] for name in ("code", "message") if name in members}


def _left_to_person_at(due_at: datetime | None, asked_at: datetime | None) -> int:
    """Returns when a task's inquiry became overdue or was given up, or 0 if the task needed a person from the start."""
    if due_at is not None:
        return from_datetime(due_at) + INQUIRY_OVERDUE_SECONDS * US_PER_SECOND
    return 0 if asked_at is None else from_datetime(asked_at)


def _cause(error_code: str | None, attempt_state: str | None) -> Cause:
    # Only a restore can make a task UNKNOWN that has no attempt.
    if attempt_state is None or error_code == Cause.RESTORED:
        return Cause.RESTORED
    if error_code == ATTEMPT_TIMEOUT:
        return Cause.TIMEOUT
    return Cause.WORKER_LOST if attempt_state == AttemptState.LOST else Cause.REPORTED
