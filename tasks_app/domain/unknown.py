"""Groups the UNKNOWN tasks into incidents, by their cause, and applies one decision to a selection of them.

A *late report* is an outcome that a worker sent after its lease had expired. `needs_person` is true for a task
unless it has an inquiry that is not yet overdue.

Incidents are computed from the tasks and their last attempts, so the transaction that ends a task writes nothing for
them.
"""

import hashlib
import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from functools import partial
from typing import Any, Final

from django.db.models import Case, Exists, F, FilteredRelation, OuterRef, Q, When

from tasks_app.contract.limits import NO_SUCH_TASK
from tasks_app.contract.rulings import ATTEMPT_TIMEOUT, Report
from tasks_app.contract.tag_index import NOT_ENDED
from tasks_app.databases import crash_points
from tasks_app.databases.index_hints import using_index, with_ids
from tasks_app.databases.transactions import Tx, database_now_us, run_idempotent_transaction
from tasks_app.domain.audit import Actor
from tasks_app.domain.core.ledger.restored import HAS_EARLIER_DOUBT
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.reconciliation import RECONCILE, Decision, Verdict, add_decision, reconcile
from tasks_app.domain.core.records import rows
from tasks_app.domain.core.records.tags import with_tag
from tasks_app.domain.inquiries.status import needs_person
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import FailedPrecondition, RevisionConflict, first_or_not_found
from tasks_app.instants import US_PER_SECOND, from_datetime
from tasks_app.limits import INQUIRY_OVERDUE_SECONDS
from tasks_app.models import Attempt, AuditEntry, Inquiry, Step, Task
from tasks_app.states import AttemptState, Steps, StepState, TaskState

PAGE_PATH: Final = "/admin/tasks_app/task/unknown/"  # Sent alerts link to it.
READ_TASKS: Final = 2000

REQUEST_TASKS_MAX: Final = 200
DECISIONS: Final = (Decision.SUCCEEDED, Decision.FAILED, Decision.RETRY)  # CONTINUE needs the result of each step
CHANGED: Final = "the task changed after it was selected"
HAS_OPEN_STEP: Final = "the task has an open step, and its remaining steps would not run; resolve it individually"
REPORTED_SUCCESS: Final = "its worker reported success after the lease expired; resolve the task individually"
# Matches the *ordinary* UNKNOWN tasks, many of which can be resolved in one transaction. An open step, a debounce key,
# an inquiry, a late report or a sequence can rule out a decision, so a task with one of them is checked by itself.
IS_ORDINARY: Final = Q(
    ~Q(steps=Steps.OPEN),
    ~Q(is_debounced=True),
    ~Exists(Step.objects.filter(task_id=OuterRef("pk"), state=StepState.OPEN)),
    ~Exists(Inquiry.objects.filter(pk=OuterRef("pk"), due_at__isnull=False)),
    ~Exists(Attempt.objects.filter(task_id=OuterRef("pk"), late_report__isnull=False)),
    state=TaskState.UNKNOWN,
    sequence_key=None,
)


class Cause(StrEnum):
    WORKER_LOST = "WORKER_LOST"  # one incident for each worker session
    TIMEOUT = "TIMEOUT"  # one for each handler
    REPORTED = "REPORTED"  # the task raised Unknown, or ended with an open step; one for each handler
    RESTORED = "RESTORED"  # the database was restored from a backup; one for the namespace
    BEFORE_BACKUP = "BEFORE_BACKUP"  # like RESTORED, but the task was already UNKNOWN or running in the backup

    @property
    def is_restore(self) -> bool:
        return self in (Cause.RESTORED, Cause.BEFORE_BACKUP)


@dataclass(frozen=True, slots=True)
class UnknownTask:
    task_id: str
    revision: int
    namespace_id: str
    queue_id: str
    handler: str
    error_code: str | None
    has_open_step: bool
    since: int  # when it became UNKNOWN
    cause: Cause
    session_id: str | None
    worker_name: str | None
    needs_person_since: int | None  # None while workers are asked about the outcome
    loss_code: str | None  # of the error with which the worker has reported the loss, if it has
    loss_message: str | None  # None for a sensitive task

    @property
    def needs_person(self) -> bool:
        return self.needs_person_since is not None

    @property
    def incident_id(self) -> str:
        if self.cause is Cause.WORKER_LOST:
            origin = self.session_id
        elif self.cause.is_restore:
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
    """Yields the namespace's UNKNOWN tasks in the order of their IDs, beginning after the ID `after`."""
    unknown = Task.objects.filter(namespace_id=namespace_id, attention="UNKNOWN").order_by("task_id")
    unknown = unknown.filter(with_tag(namespace_id, tag, final_states=[NOT_ENDED]))
    # `starts` is the relation to the task's attempts, and `attempts` is their number.
    last_attempt = FilteredRelation("starts", condition=Q(starts__number=F("attempts")))
    columns = ["task_id", "revision", "queue_id", "handler__handler", "error_code", "steps", "updated_at"]
    columns += ["last__state", "last__session_id", "last__worker_name", "last__finished_at"]
    columns += ["needs_person", "inquiry__due_at", "inquiry__asked_at", "loss", "is_sensitive"]
    columns += ["has_earlier_doubt", "restored_at", "last__started_at"]
    annotated = unknown.annotate(last=last_attempt, needs_person=needs_person(database_now_us()))
    annotated = annotated.annotate(loss=Case(When(last__state=AttemptState.LOST, then=F("last__error"))))
    # A task has an *earlier doubt* if it was already UNKNOWN in the backup that was restored.
    annotated = annotated.annotate(has_earlier_doubt=Case(When(HAS_EARLIER_DOUBT, then=True), default=False))
    rows = using_index(annotated, "task_needing_attention").values(*columns)
    while after is not None:
        page = list(rows.filter(task_id__gt=after)[:READ_TASKS])
        for row in page:
            yield _unknown_task(namespace_id, row)
        is_last_page = len(page) != READ_TASKS
        after = None if is_last_page else page[-1]["task_id"]


def _unknown_task(namespace_id: str, row: Mapping[str, Any]) -> UnknownTask:
    cause = _cause(row)
    has_attempt = not cause.is_restore  # The attempt in question, if any, was lost in the restore.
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


def _cause(row: Mapping[str, Any]) -> Cause:
    error_code, attempt_state = row["error_code"], row["last__state"]
    # Only a restore can make a task UNKNOWN that has no attempt.
    if attempt_state is None or error_code == Cause.RESTORED:
        return Cause.BEFORE_BACKUP if row["has_earlier_doubt"] or _was_running_in_backup(row) else Cause.RESTORED
    if error_code == ATTEMPT_TIMEOUT:
        return Cause.TIMEOUT
    return Cause.WORKER_LOST if attempt_state == AttemptState.LOST else Cause.REPORTED


def _was_running_in_backup(row: Mapping[str, Any]) -> bool:
    if reported_loss(row["loss"]).get("code") != Cause.RESTORED or row["restored_at"] is None:
        return False
    # An attempt that began after the recovery also gets the code RESTORED, if it reaches a step that may have run
    # between the backup and the restore.
    return bool(row["last__started_at"] < row["restored_at"])


def resolve_together(
    principal: Principal, revisions: Mapping[str, int], decision: Decision, *, reason: str, actor: Actor
) -> None:
    """Resolves ordinary tasks in one transaction. If one of them has changed, it raises and resolves none."""
    verdict = Verdict(decision, reason)

    def run(tx: Tx) -> None:
        locked = rows.lock(tx, revisions)
        # This must be read under the locks, because a late report does not change the revision.
        if with_ids(Task, list(revisions)).filter(IS_ORDINARY).count() < len(revisions):
            raise RevisionConflict(CHANGED)
        ledger = Ledger(tx)
        for task_id, revision in revisions.items():
            row = rows.require_visible(principal, locked.get(task_id))
            rows.require_revision(row, revision)
            add_decision(ledger, row, verdict, actor, is_ordinary=True)
        ledger.flush()

    run_idempotent_transaction(run)
    crash_points.point("reconcile.committed")


def resolve_in_bulk(
    principal: Principal, task_id: str, decision: Decision, *, revision: int, reason: str, actor: Actor
) -> None:
    """Resolves one task of a bulk action. Unlike `resolve_together`, it also takes one that is not ordinary.

    It is idempotent.
    """
    own = Task.objects.filter(task_id=task_id, namespace_id=principal.namespace_id)
    task = first_or_not_found(own.defer("payload", "result", "error"), NO_SUCH_TASK)
    principal.require_queue(task.queue_id)
    if task.revision == revision:
        # The check must run under the task's lock, because a late report does not change the revision.
        check = partial(_require_suitable, task, decision)
        try:
            reconcile(principal, task_id, Verdict(decision, reason), revision=revision, actor=actor, check=check)
        except FailedPrecondition, RevisionConflict:
            is_unchanged = own.filter(revision=revision).exists()
            if is_unchanged:
                raise
        else:
            return
    # The task has changed since it was selected. That is no error if this very decision has changed it.
    if not _is_repeat(task_id, decision, revision=revision, reason=reason, actor=actor):
        raise RevisionConflict(CHANGED)


def _require_suitable(task: Task, decision: Decision) -> None:
    """Refuses a decision that would do more to this task than to the rest of the selection."""
    if task.steps == Steps.OPEN and decision is Decision.SUCCEEDED:
        raise FailedPrecondition(HAS_OPEN_STEP)
    if decision is not Decision.SUCCEEDED and _has_reported_success(task):
        raise FailedPrecondition(REPORTED_SUCCESS)


def _has_reported_success(task: Task) -> bool:
    """Only the task's page shows a late report, so the operator may not have seen it."""
    reports = Attempt.objects.filter(task_id=task.task_id, number=task.attempts).values_list("late_report", flat=True)
    # A result may have more digits than `int` accepts.
    return any(json.loads(report, parse_int=str)["outcome"] == Report.SUCCEEDED.value for report in reports if report)


def _is_repeat(task_id: str, decision: Decision, *, revision: int, reason: str, actor: Actor) -> bool:
    entries = AuditEntry.objects.filter(object_id=task_id, action__startswith=RECONCILE, revision_before=revision)
    ours = (actor.kind, actor.name, reason, decision.value)
    return any(
        (entry.actor_kind, entry.actor, entry.reason, json.loads(entry.data or "")["decision"]) == ours
        for entry in entries
    )
