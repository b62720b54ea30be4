"""Finds and deletes succeeded tasks."""

from collections.abc import Collection, Sequence

from django.conf import settings
from django.db.models import Q, QuerySet

from tasks_app.databases import dialect
from tasks_app.databases.index_hints import using_index, with_ids
from tasks_app.databases.transactions import Tx
from tasks_app.domain.tasks.queries.reads import children_sql
from tasks_app.domain.tasks.queries.replay_order import in_batches
from tasks_app.domain.upkeep.retention import queries, short_history
from tasks_app.domain.upkeep.retention.kind import US_PER_DAY, Found
from tasks_app.domain.upkeep.retention.old_tasks import delete_locked_tasks
from tasks_app.domain.upkeep.retention.pacing import ROWS_MAX
from tasks_app.domain.upkeep.retention.queries import delete_statement
from tasks_app.models import AuditEntry, Event, Operation, Task, Webhook
from tasks_app.states import TaskState


def find_succeeded(tx: Tx, after: str, cutoff: int, size: int) -> Found:
    """Finds the succeeded tasks that `short_history` covers, except those old enough for `find_tasks`."""
    if (days := short_history.succeeded_days()) is None:
        return Found([], None)
    tasks_cutoff = cutoff - (settings.ORBIT.retain_tasks_days - days) * US_PER_DAY
    rows, last = queries.oldest_rows(
        tx, "orbit_task", "task_id", "state, finished_at, parent_task_id", after, cutoff, size
    )
    parents = {
        task_id: parent_id
        for task_id, state, finished_at, parent_id in rows
        if state == TaskState.SUCCEEDED and tasks_cutoff <= finished_at < cutoff
    }
    for task_id in _needed_attention(parents):  # These were UNKNOWN or an operator acted, so they stay longer.
        del parents[task_id]
    needed = still_needed(tx, parents, cutoff)  # by a parent, a child or a webhook
    have_ended = all(finished_at is not None and finished_at < cutoff for _, _, finished_at, _ in rows)
    return Found(sorted(parents.keys() - needed), last, is_final=have_ended and not needed)


def find_overdue_succeeded(tx: Tx, after: str, cutoff: int, size: int) -> Found:
    """Like `find_succeeded`, for `is_behind`.

    Starts after the newest deleted one. Before it lie weeks of failures, and tasks that had a reason to stay.
    """
    return find_succeeded(tx, after or short_history.deleted_until(), cutoff, size)


def delete_succeeded(tx: Tx, task_ids: Sequence[str], cutoff: int) -> int:
    tags_by_task = dict(with_ids(Task, task_ids).select_for_update(skip_locked=True).values_list("pk", "tags"))
    locked = list(tags_by_task)
    if not locked:
        return 0
    event_ids, audit_ids = _history_ids(tx, locked)
    history = [delete_statement("orbit_event", "event_id", keys) for keys in in_batches(event_ids, ROWS_MAX)]
    history += [delete_statement("orbit_audit_entry", "audit_id", keys) for keys in in_batches(audit_ids, ROWS_MAX)]
    deleted = delete_locked_tasks(tx, tags_by_task, history)
    short_history.note_deleted(max(locked))  # This comes last, because relays wait for the row that it locks.
    return deleted


def _needed_attention(task_ids: Collection[str]) -> set[str]:
    """Those of the succeeded tasks that get the other periods, because they were UNKNOWN or an operator acted."""
    if not task_ids:
        return set()
    routine = Q(
        actor_kind__in=short_history.SUBMISSION_ACTORS,
        action__in=[*short_history.SUBMISSION_ACTIONS, Operation.TASK_SIGNAL],
    )
    handled = _audit_entries(task_ids).exclude(routine).values_list("object_id", flat=True)
    were_unknown = _events(task_ids).filter(state=TaskState.UNKNOWN).values_list("task_id", flat=True)
    return {*handled, *were_unknown}


def still_needed(tx: Tx, parents: dict[str, str | None], cutoff: int) -> set[str]:
    """Those of the succeeded tasks that must stay for now. `parents` maps the id of each to that of its parent."""
    if not parents:
        return set()
    return {*_needed_by_relatives(tx, parents, cutoff), *_needed_by_webhooks(parents)}


def _needed_by_relatives(tx: Tx, parents: dict[str, str | None], cutoff: int) -> list[str]:
    """Returns the tasks with a parent or a child that has not succeeded before the cutoff.

    Parents and children go together: a parent may read results again, and children are canceled through it.
    """
    others = with_ids(Task, set(parents.values()) - {None}).exclude(state=TaskState.SUCCEEDED, finished_at__lt=cutoff)
    parents_that_stay = set(others.values_list("pk", flat=True))
    # `children_sql` joins the links between parents and children, as `c`, with the children, as `t`.
    with_other_children = tx.rows(
        f"SELECT DISTINCT c.parent_id FROM {children_sql(tx)}"
        f" WHERE c.parent_id IN ({dialect.placeholders(parents)}) AND (t.state <> 'SUCCEEDED' OR t.finished_at >= %s)",
        [*parents, cutoff],
    )
    children = [task_id for task_id, parent_id in parents.items() if parent_id in parents_that_stay]
    return [*children, *(task_id for (task_id,) in with_other_children)]


def _needed_by_webhooks(task_ids: Collection[str]) -> list[str]:
    """Returns the tasks whose success a webhook has yet to report."""
    if not Webhook.objects.exists():
        return []
    successes = list(_events(task_ids).filter(state=TaskState.SUCCEEDED).defer("data"))
    hooks = Webhook.objects.filter(namespace_id__in={event.namespace_id for event in successes})
    return [event.task_id for hook in hooks for event in successes if _has_yet_to_send(hook, event)]


def _has_yet_to_send(hook: Webhook, event: Event) -> bool:
    return (
        hook.namespace_id == event.namespace_id
        and (event.position is None or event.position > hook.position)  # None: not numbered in the feed yet
        and event.created_at >= hook.since
        and event.state in hook.states.split()
        and (not hook.queue_ids or event.queue_id in hook.queue_ids.split())
    )


def _history_ids(tx: Tx, task_ids: Sequence[str]) -> tuple[list[str], list[str]]:
    """The ids of the events and of the audit entries that are deleted with these tasks."""
    of_tasks, force_index = f"IN ({dialect.placeholders(task_ids)})", tx.dialect.force_index
    events, entries = tx.queries(
        (f"SELECT event_id FROM orbit_event{force_index('event_of_task')} WHERE task_id {of_tasks}", task_ids),
        (
            f"SELECT audit_id, action FROM orbit_audit_entry{force_index('audit_of_object')}"
            f" WHERE object_id {of_tasks}",
            task_ids,
        ),
    )
    event_ids = [event_id for (event_id,) in events]
    audit_ids = [audit_id for audit_id, action in entries if action in short_history.SUBMISSION_ACTIONS]
    # A period that the operator has set for events or audit entries takes precedence, so those rows stay.
    keeps_audit = short_history.is_configured("retain_audit_days", "retain_submission_audit_days")
    if short_history.is_configured("retain_events_days"):
        event_ids = []
    if keeps_audit:
        audit_ids = []
    return event_ids, audit_ids


def _events(task_ids: Collection[str]) -> QuerySet[Event]:
    return using_index(Event.objects.filter(task_id__in=list(task_ids)), "event_of_task")


def _audit_entries(task_ids: Collection[str]) -> QuerySet[AuditEntry]:
    return using_index(AuditEntry.objects.filter(object_id__in=list(task_ids)), "audit_of_object")
