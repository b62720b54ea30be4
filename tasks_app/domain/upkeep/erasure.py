"""Erases the payloads of sensitive tasks, and the errors and logs that may quote them.

The ledger makes a task's `Erasure` due when it ends. A replay, a parent or a follow-up task may need the payload for
longer, so the checks repeat at growing intervals (docs/internals/decisions/history.md). A task that was just reconciled
keeps it briefly, because a worker may yet register an `on_settled` task for it.
"""

import json
from collections import defaultdict
from datetime import timedelta
from functools import partial
from itertools import batched
from typing import Final

from tasks_app.contract.limits import ERASED_MESSAGE, RECONCILED_HOLD, seconds_to_next_check
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx, database_now_us, run_transaction
from tasks_app.domain.controls.replays import was_undone
from tasks_app.domain.core.ledger.watches import awaits_on_settled
from tasks_app.domain.core.records import stopped
from tasks_app.domain.retention.pacing import ROWS_MAX
from tasks_app.domain.workflows.step_records import conceal, has_deferred_result, outline
from tasks_app.domain.workflows.steps import result_bytes
from tasks_app.instants import to_datetime
from tasks_app.models import Attempt, Ending, Erasure, Event, Inquiry, Step, Task, TaskLog
from tasks_app.rules.attempt_items import error_json
from tasks_app.states import FINAL_STATES, EventType, TaskState

BATCH: Final = 50


def erase_due() -> bool:
    """Checks one batch, and returns whether more may be due."""
    due = list(Erasure.objects.filter(due_at__lte=database_now_us()).order_by("due_at")[:BATCH])
    for erasure in due:
        run_transaction(partial(_check, erasure=erasure))
    return len(due) == BATCH


def _check(tx: Tx, erasure: Erasure) -> None:
    """Erases the task or postpones its erasure. It reads without a lock, because claims skip locked tasks."""
    task = _find(erasure.task_id)
    erasure_row = Erasure.objects.filter(pk=erasure.task_id)
    if task is None or task.erased_at is not None:
        erasure_row.delete()
        return
    if _needs_payload(tx, task):
        now = to_datetime(tx.now_us)
        pause = timedelta(seconds=seconds_to_next_check(now - task.updated_at))
        # If the task has ended since it was read, the ledger has changed `due_at`, and that time must be kept.
        erasure_row.filter(due_at=erasure.due_at).update(due_at=now + pause)
        return
    # After a change, the task may need its payload again, for example if an operator has undone its replay.
    unchanged = Task.objects.filter(pk=task.pk, revision=task.revision)
    if unchanged.update(payload="null", error=_code_only(task.error), erased_at=tx.now_us):
        _erase_reports(task)
        erasure_row.delete()
        if task.replayed_from is not None:  # The original has kept its payload for as long as this replay could run.
            Erasure.objects.filter(pk=task.replayed_from).update(due_at=tx.now_us)


def _find(task_id: str | None) -> Task | None:
    return None if task_id is None else Task.objects.defer("payload", "result").filter(pk=task_id).first()


def _needs_payload(tx: Tx, task: Task) -> bool:
    """Whether the task, a replay, its parent or a follow-up task may still read the payload.

    A parent that gathers its children's results may compare their payloads when it resumes.
    """
    if _may_run(task) or _may_run(_find(task.parent_task_id)):
        return True
    return _awaits_on_failure(task) or _was_just_reconciled(tx, task) or awaits_on_settled(task.pk, tx.now_us)


def _awaits_on_failure(task: Task) -> bool:
    if task.state == TaskState.SUCCEEDED:
        return False
    return Ending.objects.filter(pk=task.pk).exists()  # The ending that awaits `on_failure` has its task's ID.


def _was_just_reconciled(tx: Tx, task: Task) -> bool:
    reconciled = Event.objects.filter(task_id=task.pk, type=EventType.RECONCILED, state__in=sorted(FINAL_STATES))
    return reconciled.filter(created_at__gt=to_datetime(tx.now_us) - RECONCILED_HOLD).exists()


def _may_run(task: Task | None) -> bool:
    """Whether the task or its latest replay is unfinished, or may still be replayed."""
    while task is not None and task.replayed_as is not None:
        task = _find(task.replayed_as)
    if task is None or task.state == TaskState.SUCCEEDED:
        return False
    if task.state not in FINAL_STATES:
        return True
    is_given_up = task.dismissed_at or task.superseded_by or was_undone(task) or stopped.was_dismissed(task)
    return not is_given_up


def _erase_reports(task: Task) -> None:
    """Erases the error messages, progress messages and logs of the task's attempts, and conceals its steps.

    The SDK masks the payload's values in reports, but not values derived from them. Other workers mask nothing.
    """
    attempts = list(Attempt.objects.filter(task_id=task.pk))
    for attempt in attempts:
        if attempt.error or attempt.progress_message or attempt.late_report:
            late_report = _outcome_only(attempt.late_report)
            Attempt.objects.filter(pk=attempt.pk).update(
                error=_code_only(attempt.error), progress_message=None, late_report=late_report
            )
        TaskLog.objects.filter(pk=attempt.pk).delete()
    _erase_progress_messages(task)
    Inquiry.objects.filter(pk=task.pk).update(message=None)
    _erase_steps(task)


def _erase_steps(task: Task) -> None:
    rows = Step.objects.filter(task_id=task.pk)
    steps = outline(rows.order_by("number"))
    loaded = {step.pk: step.result for step in steps if not has_deferred_result(step)}
    conceal(steps)
    by_result: defaultdict[str | None, list[str]] = defaultdict(list)
    for step in steps:
        is_changed = step.result != loaded[step.pk] if step.pk in loaded else not has_deferred_result(step)
        if is_changed:
            by_result[step.result].append(step.pk)
    for result, step_ids in by_result.items():
        for batch in batched(step_ids, ROWS_MAX, strict=False):
            with_ids(Step, batch).update(result=result, size=result_bytes(result))
    rows.exclude(reconcile_call=None).update(reconcile_call=None)


def _erase_progress_messages(task: Task) -> None:
    by_percent: defaultdict[int, list[str]] = defaultdict(list)
    for event in Event.objects.filter(task_id=task.pk, type=EventType.PROGRESS):
        progress = json.loads(event.data or "{}")
        if progress.get("message"):
            by_percent[progress["percent"]].append(event.pk)
    for percent, event_ids in by_percent.items():
        data = json.dumps({"percent": percent, "message": None})
        for batch in batched(event_ids, BATCH, strict=False):
            with_ids(Event, batch).update(data=data)


def _outcome_only(late_report: str | None) -> str | None:
    if not late_report:
        return late_report
    return json.dumps({"outcome": json.loads(late_report)["outcome"]})


def _code_only(error: str | None) -> str | None:
    # The details may contain an integer with more digits than Python converts, so integers are left as text.
    return None if error is None else error_json(json.loads(error, parse_int=str)["code"], ERASED_MESSAGE, None)
