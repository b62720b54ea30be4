"""Builds the timeline of a task: its attempts, steps, waits and child tasks as rows on one time axis.

Each attempt is followed by the activities that it recorded. Some things leave no record, such as the start of a signal
wait without a timeout. Their rows are inferred from the attempts and from the task's `Wait` row. A replay's inherited
activities are cut off at its start. An attempt that asked for a retry is stored as WAITING with an error.
"""

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import cached_property
from typing import Any, Final, NamedTuple

from django.core.paginator import Paginator
from django.db.models import Count, Exists, Max, Q, TextField
from django.db.models.functions import Substr
from django.utils.translation import gettext as _

from tasks_app.admin.display.columns import exact_time, shortened
from tasks_app.admin.display.json_viewer import Excerpt, excerpt
from tasks_app.admin.links import task_address
from tasks_app.admin.tasks.reasons import suspended_ids
from tasks_app.admin.tasks.task_summary import (
    ERROR_SHOWN_MAX,
    document_address,
    error_message,
    state_text,
)
from tasks_app.admin.tasks.task_tabs import Children, child_caption, children_address
from tasks_app.databases.index_hints import with_ids
from tasks_app.domain.controls import run_now
from tasks_app.domain.inquiries.status import is_being_checked
from tasks_app.domain.unknown import reported_loss
from tasks_app.domain.workflows import step_records
from tasks_app.domain.workflows.step_records import Activity, Kind
from tasks_app.instants import duration_text
from tasks_app.models import Attempt, AuditEntry, Step, Task, Wait
from tasks_app.rules.restores import RESTORED
from tasks_app.states import FINAL_STATES, NOT_STARTED, AttemptState, StepState, TaskState

ROWS_PER_PAGE: Final = 50
CHILDREN_SHOWN_MAX: Final = 10
RESULT_SHOWN_MAX: Final = 120
_BAR_WIDTH_MIN: Final = 0.6  # percent of the axis, so that a millisecond is still visible
_TONES: Final = {
    "RUNNING": "info",
    "RESERVED": "info",
    "SUCCEEDED": "success",
    "FAILED": "danger",
    "LOST": "danger",
    "UNKNOWN": "warning",
    "EXPIRED": "warning",
}


@dataclass(frozen=True, slots=True)
class Bar:
    """A position on the axis, in percent. The values are text because templates would localize numbers."""

    x: str
    width: str


@dataclass(slots=True)
class Row:
    """A line of the timeline. Without `end` it is a single moment, and without `start` it has no place on the axis."""

    kind: str
    name: str
    status: str
    tone: str
    start: datetime | None = None
    end: datetime | None = None
    queued_at: datetime | None = None  # when the wait for this start began
    address: str | None = None
    notes: list[str] = field(default_factory=list)
    error: str | None = None
    error_address: str | None = None
    result: Excerpt | None = None
    bar: Bar | None = None
    queued_bar: Bar | None = None

    @property
    def duration(self) -> str | None:
        return None if self.start is None or self.end is None else elapsed_text(self.end - self.start)


class _Item(NamedTuple):
    attempt: int
    record_number: int = 0  # of the activity's first record; 0 sorts an attempt before its activities
    activity: Activity | None = None


class Timeline:
    def __init__(self, task: Task, children: Children, *, now: datetime, may_read: bool, page: int | str) -> None:
        self.task, self.children, self.may_read, self._page_number = task, children, may_read, page
        self.has_ended = task.state in FINAL_STATES
        self.end = task.finished_at or now  # where the bars of unfinished rows end

    @cached_property
    def page(self) -> Any:
        items = [_Item(number) for number in range(1, self.task.attempts + 1)]
        items += [_Item(activity.first.attempt, activity.first.number, activity) for activity in self._activities]
        items.sort(key=lambda item: (item.attempt, item.record_number))
        return Paginator(items, ROWS_PER_PAGE).get_page(self._page_number)

    @cached_property
    def rows(self) -> list[Row]:
        rows = []
        unplaced_children = {child.task_id: child for child in self.shown_children}
        for number, _record_number, activity in self.page:
            if activity is not None:
                rows.append(self._activity_row(activity))
                rows += [
                    self._child_row(unplaced_children.pop(child_id))
                    for child_id in activity.child_ids
                    if child_id in unplaced_children
                ]
            elif number in self._attempts:
                rows += self._run_now_rows(number)
                rows.append(self._attempt_row(self._attempts[number]))
        if not self.page.has_next():
            gathered_ids = {child_id for activity in self._activities for child_id in activity.child_ids}
            rows += self._unrecorded_waits()
            rows += [
                self._child_row(child) for child in unplaced_children.values() if child.task_id not in gathered_ids
            ]
            rows += self._current_state()
            rows += self._run_now_rows(self.task.attempts + 1)
        place(rows)
        return rows

    @cached_property
    def axis(self) -> dict[str, Any] | None:
        if (span := _span(self.rows)) is None:
            return None
        earliest, latest = span
        length = latest - earliest
        return {"start": earliest, "middle": elapsed_text(length / 2), "end": elapsed_text(length)}

    @cached_property
    def shown_children(self) -> list[Task]:
        return self.children.most_urgent(CHILDREN_SHOWN_MAX)

    @cached_property
    def _wait(self) -> Wait | None:
        """The latest attempt's wait row, unless it is that of a retry or a snooze, which the attempt's row shows."""
        latest = Attempt.objects.filter(task_id=self.task.task_id, number=self.task.attempts)
        retry_or_snooze = latest.exclude(error=None, snoozed_until=None)
        waits = Wait.objects.filter(~Exists(retry_or_snooze), task_id=self.task.task_id, attempt=self.task.attempts)
        return waits.first()

    @cached_property
    def _awaited_signals(self) -> list[str]:
        return [] if self._wait is None else list(json.loads(self._wait.signals))

    @property
    def _is_suspended(self) -> bool:
        return self._wait is not None and self.task.state == TaskState.SCHEDULED

    @cached_property
    def _activities(self) -> list[Activity]:
        return step_records.activities(self.task, self._awaited_signals)

    @cached_property
    def _attempts(self) -> dict[int, Attempt]:
        """This page's attempts, the one before them for the first queueing time, and the latest for `_stopped_at`."""
        # No attempt has the number 0, so an empty page adds none.
        numbers = [item.attempt for item in self.page] or [0]
        is_needed = Q(number__range=(numbers[0] - 1, numbers[-1])) | Q(number=self.task.attempts)
        attempts = Attempt.objects.filter(is_needed, task_id=self.task.task_id).defer("result")
        return {attempt.number: attempt for attempt in attempts}

    @property
    def _stopped_at(self) -> datetime:
        """When the latest attempt ended. It is now if that still runs, and the task's creation if there was none."""
        latest = self._attempts.get(self.task.attempts)
        if latest is None:
            return self.task.created_at
        return latest.finished_at or self.end

    @cached_property
    def _suspended_children(self) -> set[str]:
        return suspended_ids(self.shown_children)

    @cached_property
    def _run_now_entries(self) -> list[AuditEntry]:
        entries = AuditEntry.objects.filter(object_id=self.task.task_id, action=run_now.AUDIT_ACTION)
        return list(entries.order_by("audit_id"))

    def _run_now_rows(self, attempt: int) -> Iterator[Row]:
        """Yields a row for each time that an operator made the task due before this attempt."""
        for audit_row in self._run_now_entries:
            data = json.loads(audit_row.data or "{}")
            if data["attempt"] == attempt:
                planned = _("Was scheduled for %(time)s") % {
                    "time": exact_time(datetime.fromisoformat(data["was_due_at"]))
                }
                author = " · ".join(filter(None, (audit_row.actor, audit_row.reason)))
                yield Row("state", _("Run now"), _("Made due"), "info", audit_row.created_at, notes=[planned, author])

    def _attempt_row(self, attempt: Attempt) -> Row:
        name = _("Attempt %(number)s") % {"number": attempt.number}
        ended_in_wait = attempt.state == AttemptState.WAITING
        status = _("Suspended") if ended_in_wait else attempt.get_state_display()
        tone = "info" if ended_in_wait else _TONES.get(attempt.state, "neutral")
        row = Row("attempt", name, status, tone, attempt.started_at, attempt.finished_at or self.end)
        if is_retry(attempt):
            row.status, row.tone = _("Retried"), "warning"
        elif attempt.snoozed_until:
            row.status = _("Snoozed")
        previous = self._attempts.get(attempt.number - 1)
        if previous is None:
            row.queued_at = self.task.created_at
        elif not _has_suspended_task(previous):
            # The time since the previous attempt is drawn as queueing. A suspension has a row of its own instead.
            row.queued_at = previous.finished_at
        row.notes.append(
            _("Worker: %(worker)s · Node: %(node)s") % {"worker": attempt.worker_name, "node": attempt.node_id}
        )
        if attempt.progress_percent is not None:
            message = attempt.progress_message if self.may_read else None
            row.notes.append(f"{attempt.progress_percent}% {message or ''}".strip())
        if attempt.state == AttemptState.LOST:
            row.notes += _loss_notes(attempt)
        if self.may_read and attempt.error:
            row.error = shortened(_error_text(attempt), ERROR_SHOWN_MAX)
            row.error_address = document_address(self.task.task_id, "attempt-error", attempt.attempt_id)
        if self.may_read and attempt.late_report_at is not None:
            self._add_late_report(row, attempt, attempt.late_report_at)
        return row

    def _add_late_report(self, row: Row, attempt: Attempt, reported_at: datetime) -> None:
        report = json.loads(attempt.late_report or "{}")
        outcome = dict(AttemptState.choices).get(report.get("outcome"), report.get("outcome"))
        note = _("Reported “%(outcome)s” at %(time)s, after the lease had expired. Orbit did not apply the report.")
        both_succeeded = report.get("outcome") == self.task.state == TaskState.SUCCEEDED
        if both_succeeded and attempt.number == self.task.attempts:
            note = _("Reported “%(outcome)s” at %(time)s, after the lease had expired.")
        row.notes.append(note % {"outcome": _(str(outcome)), "time": exact_time(reported_at)})
        address = document_address(self.task.task_id, "late-report", attempt.attempt_id)
        row.result = excerpt(report.get("result") or report.get("error"), RESULT_SHOWN_MAX, address)

    def _activity_row(self, activity: Activity) -> Row:
        builders = {
            Kind.STEP: self._step_row,
            Kind.SLEEP: self._sleep_row,
            Kind.SIGNAL: self._signal_row,
            Kind.GATHER: self._gather_row,
            Kind.EXCEPTION: self._exception_row,
        }
        row = builders[activity.kind](activity)
        if row.start is not None and row.start < self.task.created_at:
            row.notes.append(_("Carried over from the original task"))
            continues = row.end is not None and row.end > self.task.created_at
            row.start, row.end = (self.task.created_at, row.end) if continues else (None, None)
        return row

    def _step_row(self, activity: Activity) -> Row:
        step = activity.first
        if step.state == StepState.OPEN and self.task.state == TaskState.RUNNING:
            return Row("step", activity.name, _("Running"), "info", step.begun_at, self.end)
        if step.state == StepState.OPEN:
            return Row("step", activity.name, _("Outcome unknown"), "warning", step.begun_at, self._stopped_at)
        # `begun_at` is set only for a step that must not run twice. Any other step is drawn as a single moment.
        start, end = (step.begun_at, step.done_at) if step.begun_at else (step.done_at, None)
        row = Row("step", activity.name, _("Completed"), "success", start, end, result=self._result(step))
        if step.decided_by:
            row.notes.append(_("Result entered by %(user)s") % {"user": step.decided_by})
        return row

    def _exception_row(self, activity: Activity) -> Row:
        row = Row("step", activity.name, _("Failed"), "danger", activity.first.done_at)
        if activity.last is None:
            row.status, row.tone = _("Exception caught"), "warning"
            row.notes.append(_("Later attempts get this exception without running the step."))
        if self.may_read:
            row.error = shortened(activity.error, ERROR_SHOWN_MAX)
        if self.may_read and not self.task.is_sensitive:
            row.error_address = document_address(self.task.task_id, "step", activity.first.step_id)
        return row

    def _sleep_row(self, activity: Activity) -> Row:
        row = self._pending("sleep", activity.name, activity.first.done_at, activity.until)
        if activity.until is not None and activity.until <= self.end:
            row.status, row.tone, row.end, row.notes = _("Completed"), "success", activity.until, []
        return row

    def _signal_row(self, activity: Activity) -> Row:
        last, began_at = activity.last, activity.first.done_at
        if last is None:
            return self._pending("signal", activity.name, began_at, activity.until)
        if last.state != StepState.SIGNAL:  # The record that ended the wait is its timeout, not the signal.
            return Row("signal", activity.name, _("Timed out"), "warning", began_at, activity.until)
        row = Row("signal", activity.name, _("Received"), "success", last.done_at, result=self._result(last))
        if last is activity.first:  # The signal is the only record, so the start of the wait must be inferred.
            began_at = self._suspended_for(last)
        if began_at is not None and last.done_at is not None and began_at < last.done_at:
            row.start, row.end = began_at, last.done_at
        if last.decided_by:
            row.notes.append(_("Corrected by %(user)s") % {"user": last.decided_by})
        return row

    def _suspended_for(self, signal: Step) -> datetime | None:
        """Returns the end of the attempt that suspended the task for this signal, or None if it did not wait."""
        attempt = self._attempts.get(signal.attempt)
        if attempt is None or attempt.state != AttemptState.WAITING or attempt.snoozed_until:
            return None
        if self._wait is not None and attempt.number == self._wait.attempt:
            is_awaited = signal.name.partition(":")[2] in self._awaited_signals
        else:
            # What an earlier attempt waited for is no longer stored. It was this signal if the attempt recorded no
            # other wait.
            waits = (activity for activity in self._activities if activity.kind not in (Kind.STEP, Kind.EXCEPTION))
            others = (activity for activity in waits if activity.first is not signal)
            is_awaited = all(activity.first.attempt != attempt.number for activity in others)
        return attempt.finished_at if is_awaited else None

    def _gather_row(self, activity: Activity) -> Row:
        name = activity.name or _("Child tasks")
        row = self._pending("gather", name, activity.first.done_at)
        if (finished_at := self._gathered_at(activity)) is not None:
            row.status, row.tone, row.end = _("Finished"), "success", finished_at
        row.notes.append(_("Tasks: %(count)s") % {"count": len(activity.child_ids)})
        if activity.matched_loosely:
            row.tone = "warning"
            row.notes.append(_("A later attempt passed other UUIDs or timestamps, and got the results of these tasks."))
        row.address = children_address(activity.parent_id or self.task.task_id)
        return row

    def _gathered_at(self, activity: Activity) -> datetime | None:
        """Returns when a gather ended, or None. Large results leave no last record, so the children give the time."""
        if activity.last is not None:
            return activity.last.done_at
        is_latest = not any(
            other.kind is Kind.GATHER and other.first.number > activity.first.number for other in self._activities
        )
        # The task is still waiting for this gather's children.
        if is_latest and self._is_suspended and self._wait is not None and self._wait.child_id is not None:
            return None
        children = Task.objects.filter(task_id__in=activity.child_ids, namespace_id=self.task.namespace_id)
        totals = children.aggregate(unfinished=Count("pk", filter=Q(finished_at=None)), last=Max("finished_at"))
        finished_at: datetime = totals["last"] or activity.first.done_at or self.end
        return None if totals["unfinished"] or finished_at > self.end else finished_at

    def _pending(self, kind: str, name: str, start: datetime | None, until: datetime | None = None) -> Row:
        """Returns the row of a wait that has not ended by itself."""
        if self.has_ended:
            return Row(kind, name, _("Interrupted"), "neutral", start, self.end)
        notes = [] if until is None else [_("Until %(time)s") % {"time": exact_time(until)}]
        return Row(kind, name, _("Waiting"), "waiting", start, self.end, notes=notes)

    def _unrecorded_waits(self) -> Iterator[Row]:
        """Yields the parts of the latest wait that no activity shows."""
        wait = self._wait
        if wait is None or not (self._is_suspended or self.has_ended):
            return
        # A signal that already has a row needs no second one, unless that row is of an earlier wait that timed out.
        not_timed_out = (
            activity
            for activity in self._activities
            if activity.last is None or activity.last.state == StepState.SIGNAL
        )
        recorded_signals = {name for activity in not_timed_out for name in activity.signals}
        kinds = {activity.kind for activity in self._activities}
        for name in self._awaited_signals:
            if name not in recorded_signals:
                yield self._pending("signal", name, self._stopped_at, wait.until)
        if wait.child_id is not None and Kind.GATHER not in kinds:
            yield self._pending("gather", _("Child tasks"), self._stopped_at)
        is_plain_sleep = wait.until is not None and not self._awaited_signals and wait.child_id is None
        if is_plain_sleep and not kinds & {Kind.SLEEP, Kind.GATHER}:
            yield self._pending("sleep", _("Sleep"), self._stopped_at, self.task.available_at)

    def _child_row(self, child: Task) -> Row:
        tone = _TONES.get(child.state, "neutral")
        status = state_text(child, is_suspended=child.task_id in self._suspended_children)
        row = Row("child", child.handler.handler, status, tone, child.created_at)
        row.end, row.address = child.finished_at or self.children.now, task_address(child.task_id)
        row.notes.append(child_caption(child))
        if child.error_code and child.state != TaskState.SUCCEEDED:
            message = error_message(child.error) if self.may_read else ""
            row.error = shortened(message, ERROR_SHOWN_MAX) or child.error_code
        return row

    def _current_state(self) -> Iterator[Row]:
        task = self.task
        if task.state == TaskState.UNKNOWN:
            name = _("Checking the outcome") if is_being_checked(task.task_id) else _("Waiting for an operator")
            yield Row("state", name, state_text(task), "warning", self._stopped_at, self.end)
        elif task.state in NOT_STARTED and not self._is_suspended:
            # After a wait, the time in the queue begins when the task became due again.
            since = self._stopped_at if self._wait is None else task.available_at
            yield Row("state", _("Waiting to start"), state_text(task), "neutral", since, self.end)
        elif self.has_ended and not task.attempts:
            yield Row("state", _("Never started"), state_text(task), "neutral", task.created_at, self.end)

    @cached_property
    def _long_results(self) -> dict[str, str]:
        """The beginnings of this page's deferred results, with one character more than is shown."""
        steps = [item.activity.first for item in self.page if item.activity is not None]
        deferred = with_ids(Step, [step.pk for step in steps if step_records.has_deferred_result(step)])
        return dict(deferred.values_list("pk", Substr("result", 1, RESULT_SHOWN_MAX + 1, output_field=TextField())))

    def _result(self, step: Step) -> Excerpt | None:
        if not self.may_read:
            return None
        result = self._long_results.get(step.pk) if step_records.has_deferred_result(step) else step.result
        if result == "null":
            return None
        return excerpt(result, RESULT_SHOWN_MAX, document_address(self.task.task_id, "step", step.step_id))


def is_retry(attempt: Attempt) -> bool:
    return attempt.state == AttemptState.WAITING and attempt.error is not None


def _has_suspended_task(attempt: Attempt) -> bool:
    return attempt.state == AttemptState.WAITING and not is_retry(attempt) and not attempt.snoozed_until


def _loss_notes(attempt: Attempt) -> list[str]:
    if not attempt.error:
        return [_("The lease expired before the worker reported an outcome.")]
    if reported_loss(attempt.error).get("code") == RESTORED:
        return []  # A restore from a backup ended the attempt, as its error says.
    return [_("The task’s process ended before it reported an outcome.")]


def _error_text(attempt: Attempt) -> str:
    """Returns the error's message. A retry also gets its exception class, which a succeeded task shows nowhere else."""
    code = json.loads(attempt.error or "{}", parse_int=str).get("code") if is_retry(attempt) else None
    return ": ".join(filter(None, (code, error_message(attempt.error))))


def place(rows: Sequence[Row]) -> None:
    """Gives each row its bars, on an axis that spans all the rows."""
    if (span := _span(rows)) is None:
        return
    earliest, latest = span
    length = max(timedelta.resolution, latest - earliest)

    def bar(start: datetime, end: datetime) -> Bar:
        width = max(_BAR_WIDTH_MIN, 100 * ((end - start) / length))
        x = min(100 * ((start - earliest) / length), 100 - width)
        return Bar(f"{x:.2f}%", f"{width:.2f}%")

    for row in rows:
        if row.start is not None:
            row.bar = bar(row.start, row.end or row.start)
            if row.queued_at is not None and row.queued_at < row.start:
                row.queued_bar = bar(row.queued_at, row.start)


def elapsed_text(elapsed: timedelta) -> str:
    return duration_text(max(0, elapsed // timedelta.resolution))


def _span(rows: Sequence[Row]) -> tuple[datetime, datetime] | None:
    moments = [moment for row in rows for moment in (row.queued_at, row.start, row.end) if moment is not None]
    return (min(moments), max(moments)) if moments else None
