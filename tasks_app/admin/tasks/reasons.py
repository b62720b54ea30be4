"""Explains why a task is waiting: a `sentence` for its page, and short `phrases` for lists.

`waiting_for` has the phrases of SCHEDULED tasks, and `held_back_by` those of READY ones.

A suspension, a snooze and a requested retry each write the task's `Wait` row. The row stays after the wait has ended,
so it applies only if its `attempt` is the task's latest.
"""

import json
from collections.abc import Mapping, Sequence
from typing import Any, Final

from django.db.models import Exists, OuterRef
from django.utils.translation import gettext as _

from tasks_app.admin.display.columns import exact_time
from tasks_app.domain.queries.wait_reasons import Reason, Waiting, explain_ready
from tasks_app.domain.sequences.sequences import is_behind
from tasks_app.instants import parse_rfc3339, to_datetime
from tasks_app.models import Attempt, Task, Wait
from tasks_app.states import Lane, TaskState

# For these, the page links to the key.
FAIRNESS_KEY_REASONS: Final = frozenset({Reason.KEY_PAUSED, Reason.KEY_HELD, Reason.KEY_LIMIT, Reason.KEY_START_RATE})


def sentence(waiting: Waiting) -> str:
    if waiting.reason is Reason.WAITS:  # The task is suspended.
        return _suspension(waiting.detail)
    detail = _with_exact_times(waiting.detail)
    paused = _("The queue is paused: %(pause_reason)s") if detail.get("pause_reason") else _("The queue is paused.")
    texts = {
        Reason.NOT_DUE: _("Scheduled to start at %(available_at)s."),
        Reason.SEQUENCE: _sequence_wait(detail),
        Reason.SNOOZED: _("Snoozed until %(available_at)s. This uses no retry."),
        Reason.QUEUE_HELD: _("A snoozed task holds the queue until %(next_at)s."),
        Reason.KEY_HELD: _("A snoozed task holds the fairness key “%(fairness_key)s” until %(next_at)s."),
        Reason.YIELD_DELAY: _("Yielded to another task. It can start again at %(visible_at)s."),
        Reason.QUEUE_PAUSED: paused,
        Reason.HANDLER_PAUSED: _("The task function is paused: %(pause_reason)s"),
        Reason.NO_COMPATIBLE_WORKER: _("No connected worker on this queue can run the handler %(handler)s."),
        Reason.APPLICATION_LIMIT: _("The application is at its concurrency limit (%(running)s of %(max_running)s)."),
        Reason.QUEUE_LIMIT: _("The queue is at its concurrency limit (%(running)s of %(max_running)s)."),
        Reason.RESOURCE_KEY: _("Other tasks hold the resource key %(resource_key)s."),
        Reason.START_RATE: _("The start rate limit has been reached. The next task can start at %(next_at)s."),
        Reason.KEY_PAUSED: _("The fairness key “%(fairness_key)s” is paused."),
        Reason.KEY_LIMIT: _(
            "The fairness key “%(fairness_key)s” is at its concurrency limit (%(running)s of %(max_running)s)."
        ),
        Reason.KEY_START_RATE: _(
            "The fairness key “%(fairness_key)s” has reached its start rate. Its next task can start at %(next_at)s."
        ),
        Reason.NO_FREE_WORKER: _("All worker slots are busy (workers: %(workers)s, slots: %(capacity)s)."),
        Reason.BEHIND_OTHERS: _queue_position(detail),
    }
    return texts[waiting.reason] % detail


def phrases(tasks: Sequence[Task]) -> dict[str, str]:
    return waiting_for(tasks) | held_back_by(tasks)


def held_back_by(tasks: Sequence[Task]) -> dict[str, str]:
    """Leaves out the tasks that only await their turn."""
    return {task_id: _ready_phrase(waiting) for task_id, waiting in explain_ready(tasks).items()}


def waiting_for(tasks: Sequence[Task]) -> dict[str, str]:
    scheduled = [task for task in tasks if task.state == TaskState.SCHEDULED]
    # A snooze and a retry have the same lane, so only the attempt that wrote the `Wait` row tells them apart.
    snooze = Attempt.objects.filter(task_id=OuterRef("pk"), number=OuterRef("attempt"), snoozed_until__isnull=False)
    waits = Wait.objects.annotate(is_snooze=Exists(snooze)).in_bulk([task.pk for task in scheduled if task.attempts])
    snoozed = {(wait.pk, wait.attempt) for wait in waits.values() if wait.is_snooze}
    return {
        task.pk: _phrase(task, waits.get(task.pk), is_snoozed=(task.pk, task.attempts) in snoozed) for task in scheduled
    }


def suspended_ids(tasks: Sequence[Task]) -> set[str]:
    scheduled = [task for task in tasks if task.state == TaskState.SCHEDULED and task.lane != Lane.BACK_OFF]
    attempts = {task.task_id: task.attempts for task in scheduled if task.attempts}
    waits = Wait.objects.filter(pk__in=list(attempts)).values_list("pk", "attempt")
    return {task_id for task_id, attempt in waits if attempt == attempts[task_id]}


def _with_exact_times(detail: Mapping[str, Any]) -> dict[str, Any]:
    formatted = dict(detail)
    for name, value in detail.items():
        if name.endswith("_at") and isinstance(value, int):
            formatted[name] = exact_time(to_datetime(value))
    return formatted


def _ready_phrase(waiting: Waiting) -> str:
    texts = {
        Reason.YIELD_DELAY: _("Yielded to a higher priority"),
        Reason.QUEUE_PAUSED: _("Queue paused"),
        Reason.HANDLER_PAUSED: _("Task function paused"),
        Reason.KEY_PAUSED: _("Fairness key paused"),
        Reason.QUEUE_HELD: _("Queue on hold until %(next_at)s"),
        Reason.KEY_HELD: _("Fairness key on hold until %(next_at)s"),
        Reason.NO_COMPATIBLE_WORKER: _("No worker can run it"),
        Reason.KEY_LIMIT: _("Fairness key at its concurrency limit"),
        Reason.KEY_START_RATE: _("Fairness key at its start rate"),
        Reason.APPLICATION_LIMIT: _("Application at its concurrency limit"),
        Reason.QUEUE_LIMIT: _("Queue at its concurrency limit"),
        Reason.RESOURCE_KEY: _("Resource key in use"),
        Reason.START_RATE: _("Start rate reached"),
        Reason.NO_FREE_WORKER: _("All worker slots busy"),
    }
    if waiting.reason not in texts:  # The task is ready but not due, as after the database's clock was set back.
        return sentence(waiting)
    return texts[waiting.reason] % _with_exact_times(waiting.detail)


def _sequence_wait(detail: Mapping[str, Any]) -> str:
    """The page follows the final colon with a link to the sequence's head."""
    if detail.get("halted"):
        return _("The sequence “%(sequence_key)s” is halted until this failed task is replayed or dismissed:")
    return _("Waiting for earlier tasks of the sequence “%(sequence_key)s”. The first one is:")


def _queue_position(detail: Mapping[str, Any]) -> str:
    # With the `scope` "key", only tasks with the same fairness key were counted.
    counts_whole_queue = detail.get("scope") != "key"
    if counts_whole_queue:
        if detail.get("more"):
            return _("More than %(ahead)s tasks are ahead of it in the queue.")
        return _("Tasks ahead of it in the queue: %(ahead)s.")
    if detail.get("fairness_key") is None:
        if detail["more"]:
            return _("More than %(ahead)s tasks without a fairness key are ahead of it.")
        return _("Tasks ahead of it without a fairness key: %(ahead)s.")
    if detail["more"]:
        return _("More than %(ahead)s tasks with the same fairness key are ahead of it.")
    return _("Tasks ahead of it with the same fairness key: %(ahead)s.")


def _phrase(task: Task, wait: Wait | None, *, is_snoozed: bool) -> str:
    if is_behind(task):
        return _("Waiting for earlier tasks of its sequence")
    due = {"time": exact_time(task.available_at)}
    if is_snoozed:
        return _("Snoozed until %(time)s") % due
    if task.lane == Lane.BACK_OFF:
        return _("Retry at %(time)s") % due
    if wait is None or wait.attempt != task.attempts:
        return _("Starts at %(time)s") % due
    if signals := json.loads(wait.signals):
        return _("Waiting for signal %(names)s") % {"names": _quoted(signals)}
    if wait.child_id is not None:
        return _("Waiting for child tasks")
    return _("Sleeping until %(time)s") % due


def _suspension(detail: Mapping[str, Any]) -> str:
    sentences = []
    if detail.get("signals"):
        sentences.append(_("Waiting for signal %(names)s.") % {"names": _quoted(detail["signals"])})
    if detail.get("children_left"):
        sentences.append(_("Waiting for child tasks (%(count)s unfinished).") % {"count": detail["children_left"]})
    if detail.get("unknown_children"):
        sentences.append(_("Resolve the child tasks with an unknown outcome first."))
    if detail.get("until"):
        text = _("Resumes at %(time)s at the latest.") if sentences else _("Sleeping until %(time)s.")
        sentences.append(text % {"time": exact_time(to_datetime(parse_rfc3339(detail["until"])))})
    return " ".join(sentences) or _("The wait is over. The task is about to resume.")


def _quoted(names: Sequence[str]) -> str:
    return _(" or ").join(f"“{name}”" for name in names)
