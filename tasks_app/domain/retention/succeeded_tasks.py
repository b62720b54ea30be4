"""Deletes succeeded tasks early, after `ORBIT_RETAIN_SUCCEEDED`, with their events, audit entries and generated keys.

Rows whose period the operator has set explicitly keep that period, which `has_short_history` tests. The model
`ShortHistory` is something else: its only row records how far early deletion has got.

An idempotency record normally outlasts its task, in case the caller repeats its key. But no later call will use a key
that the SDK generated, so its record can go with the task:

- A *direct* key came straight to Orbit, without an outbox. Retention finds its record with `find_generated_keys`.
- An *outbox* key belongs to an entry, which a relay may send again weeks later. So its record stays until the relay
  calls `release_generated_keys`, which it does only for entries that it has finished sending.
"""

from collections.abc import Collection, Sequence
from typing import Final

from django.conf import settings
from django.db.models import Q, QuerySet

from tasks_app import ids
from tasks_app.contract.idempotency_keys import is_direct_key, is_outbox_key
from tasks_app.contract.outbox.pruning import Release
from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query
from tasks_app.databases.index_hints import using_index, with_ids
from tasks_app.databases.transactions import Tx, run_idempotent_transaction
from tasks_app.domain.queries import event_feed
from tasks_app.domain.queries.reads import children_sql
from tasks_app.domain.queries.tree_links import in_batches
from tasks_app.domain.retention import kind, old_tasks
from tasks_app.domain.retention.kind import BEFORE_ALL_IDS, US_PER_DAY, Found, assumed_now, cutoff_of, delete_statement
from tasks_app.domain.retention.old_tasks import ExpiredTask, delete_locked_tasks
from tasks_app.domain.retention.pacing import ROWS_MAX
from tasks_app.domain.retention.simple_kinds import SUBMISSION_ACTIONS, SUBMISSION_ACTORS
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.limits import SUCCEEDED_DAYS
from tasks_app.models import AuditEntry, Event, IdempotencyRecord, Operation, ShortHistory, Task, Webhook
from tasks_app.observability import telemetry
from tasks_app.states import TaskState

_IS_LIVE: Final = "t.state <> 'SUCCEEDED' OR t.finished_at >= %s"  # The parameter is the cutoff.

GENERATED_KEYS: Final = "generated keys"


def find_succeeded(tx: Tx, after: str, cutoff: int, size: int) -> Found:
    days = succeeded_days()
    if days is None:
        return Found([], continue_after=None)
    # Tasks that are also past the period of all tasks are left to `old_tasks.find_tasks`. `assumed_now` gives the time
    # for which `cutoff` was computed.
    tasks_cutoff = assumed_now(cutoff, days) - settings.ORBIT.retain_tasks_days * US_PER_DAY
    columns = "state, finished_at, parent_task_id, steps"
    rows, continue_after = kind.oldest_rows(tx, "orbit_task", "task_id", columns, after, cutoff, size)
    parent_by_task = {
        task_id: parent_id
        for task_id, state, finished_at, parent_id, _ in rows
        if state == TaskState.SUCCEEDED and tasks_cutoff <= finished_at < cutoff
    }
    for task_id in _needed_attention(parent_by_task):
        del parent_by_task[task_id]
    needed = _still_needed(tx, parent_by_task, cutoff)
    may_expire_later = any(finished_at is None or finished_at >= cutoff for _, _, finished_at, _, _ in rows)
    expired = parent_by_task.keys() - needed
    with_steps = expired & {task_id for task_id, *_, steps in rows if steps}
    task_ids = old_tasks.first_within_step_limit(sorted(expired), with_steps=with_steps)
    if len(task_ids) < len(expired):  # The next batch must find the rest again.
        continue_after = task_ids[-1]
    return Found(task_ids, continue_after, needs_revisit=may_expire_later or bool(needed))


def find_overdue_succeeded(tx: Tx, after: str, cutoff: int, size: int) -> Found:
    """Finds expired tasks for the check of whether retention is behind, which reads only the first rows.

    It starts after the newest succeeded task that was deleted, because the table begins with weeks of failed tasks.
    """
    return find_succeeded(tx, after or deleted_until(), cutoff, size)


def delete_succeeded(tx: Tx, task_ids: Sequence[str], cutoff: int) -> int:
    rows = with_ids(Task, task_ids).select_for_update(skip_locked=True).values_list(*ExpiredTask._fields)
    # This takes the tasks out of their trees, and leaves out those that cannot be deleted yet.
    tasks = old_tasks.detach(tx, [ExpiredTask(*row) for row in rows])
    if not tasks:
        return 0
    locked_ids = [task.task_id for task in tasks]
    deleted = delete_locked_tasks(tx, tasks, run_first=_delete_history_statements(tx, locked_ids))
    note_deleted(max(locked_ids))  # Last, because it locks a row that relays' requests update too.
    return deleted


def _needed_attention(task_ids: Collection[str]) -> set[str]:
    """Returns the tasks that were once UNKNOWN, or on which an operator acted. They stay as long as other tasks."""
    if not task_ids:
        return set()
    # Submissions and signals are audited too, but they are routine if a program or Orbit itself has sent them.
    routine = Q(actor_kind__in=SUBMISSION_ACTORS, action__in=[*SUBMISSION_ACTIONS, Operation.TASK_SIGNAL])
    with_operator_action = _audit_entries(task_ids).exclude(routine).values_list("object_id", flat=True)
    were_unknown = _events(task_ids).filter(state=TaskState.UNKNOWN).values_list("task_id", flat=True)
    return {*with_operator_action, *were_unknown}


def _still_needed(tx: Tx, parent_by_task: dict[str, str | None], cutoff: int) -> set[str]:
    if not parent_by_task:
        return set()
    return {
        *_needed_by_parents(parent_by_task, cutoff),
        *_needed_by_children(tx, parent_by_task, cutoff),
        *old_tasks.tops_of_live_trees(tx, parent_by_task, _IS_LIVE, [cutoff]),
        *_needed_by_webhooks(parent_by_task),
    }


def _needed_by_parents(parent_by_task: dict[str, str | None], cutoff: int) -> list[str]:
    """Returns the tasks whose parent is unfinished, unsuccessful or recent, and so may read their results again."""
    parents = with_ids(Task, set(parent_by_task.values()) - {None})
    remaining_parent_ids = set(
        parents.exclude(state=TaskState.SUCCEEDED, finished_at__lt=cutoff).values_list("pk", flat=True)
    )
    return [task_id for task_id, parent_id in parent_by_task.items() if parent_id in remaining_parent_ids]


def _needed_by_children(tx: Tx, task_ids: Collection[str], cutoff: int) -> list[str]:
    """Returns the tasks with a child that has not expired, because an operator may look for its parent."""
    rows = tx.rows(
        f"SELECT DISTINCT c.parent_id FROM {children_sql(tx)}"
        f" WHERE c.parent_id IN ({dialect.placeholders(task_ids)}) AND ({_IS_LIVE})",
        [*task_ids, cutoff],
    )
    return [task_id for (task_id,) in rows]


def _needed_by_webhooks(task_ids: Collection[str]) -> list[str]:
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


def _delete_history_statements(tx: Tx, task_ids: Sequence[str]) -> list[Query]:
    """Returns the DELETEs for the tasks' events and audit entries, and tells the feed that the events are gone."""
    of_tasks = f"IN ({dialect.placeholders(task_ids)})"
    events_by_task = f"orbit_event{tx.dialect.force_index('event_of_task')}"
    entries_by_object = f"orbit_audit_entry{tx.dialect.force_index('audit_of_object')}"
    events, entries = tx.queries(
        (f"SELECT event_id FROM {events_by_task} WHERE task_id {of_tasks}", task_ids),
        (f"SELECT audit_id, action FROM {entries_by_object} WHERE object_id {of_tasks}", task_ids),
    )
    statements = []
    if not has_short_history("retain_events_days"):
        event_ids = [event_id for (event_id,) in events]
        for row_ids in in_batches(event_ids, ROWS_MAX):
            event_feed.record_deleted_events(row_ids)
            statements.append(delete_statement("orbit_event", "event_id", row_ids))
    if not has_short_history("retain_audit_days", "retain_submission_audit_days"):
        audit_ids = [audit_id for audit_id, action in entries if action in SUBMISSION_ACTIONS]
        for row_ids in in_batches(audit_ids, ROWS_MAX):
            statements.append(delete_statement("orbit_audit_entry", "audit_id", row_ids))
    return statements


def _events(task_ids: Collection[str]) -> QuerySet[Event]:
    return using_index(Event.objects.filter(task_id__in=list(task_ids)), "event_of_task")


def _audit_entries(task_ids: Collection[str]) -> QuerySet[AuditEntry]:
    return using_index(AuditEntry.objects.filter(object_id__in=list(task_ids)), "audit_of_object")


def succeeded_days() -> int | None:
    """Returns how long succeeded tasks are kept, or None if they are kept like all others."""
    config = settings.ORBIT
    if config.retain_succeeded_days is not None:
        return int(config.retain_succeeded_days)
    # The shorter default applies only if the operator chose no period for tasks. It also does not apply to a database
    # from before ORBIT_RETAIN_SUCCEEDED, which `needs_setting` marks.
    if has_short_history("retain_tasks_days") or ShortHistory.objects.filter(needs_setting=True).exists():
        return None
    # Logs can be read only through their task, so a task is kept at least as long as its logs.
    return int(min(max(SUCCEEDED_DAYS, config.retain_task_logs_days), config.retain_tasks_days))


def generated_key_days() -> int | None:
    """Returns how long generated keys are kept, or None if they are kept like all others."""
    return None if has_short_history("retain_receipts_days") else succeeded_days()


def has_short_history(*setting_names: str) -> bool:
    """Whether the operator has set any of these periods explicitly."""
    return any(name in settings.ORBIT.given for name in setting_names)


def deleted_until() -> str:
    """Returns the highest ID of a succeeded task that was deleted early, or whose generated key was.

    Recovery takes a missing task with a lower or equal ID as deleted, not as lost in a restore. It cannot compute this
    bound from the period, because the period may have changed since.
    """
    return ShortHistory.objects.values_list("deleted_until", flat=True).first() or ""


def note_deleted(task_id: str) -> None:
    """Raises `deleted_until` to this ID. Call it in the transaction that deletes the task or its key."""
    if not ShortHistory.objects.exists():
        ShortHistory.objects.bulk_create([ShortHistory(history_id=1)], ignore_conflicts=True)
    ShortHistory.objects.filter(history_id=1).exclude(deleted_until__gte=task_id).update(deleted_until=task_id)


def find_generated_keys(tx: Tx, after: str, cutoff: int, size: int) -> Found:
    days = generated_key_days()
    if days is None:
        return Found([], continue_after=None)
    floor_id = _floor_of_early_deletions(days)
    rows, continue_after = kind.oldest_rows(
        tx, "orbit_idempotency_record", "record_id", "idempotency_key, task_id", max(after, floor_id), cutoff, size
    )
    task_by_record = {record_id: task_id for record_id, key, task_id in rows if task_id and is_direct_key(key)}
    deleted_task_ids = _deleted_tasks(task_by_record.values(), above=floor_id)
    expired_ids = [record_id for record_id, task_id in task_by_record.items() if task_id in deleted_task_ids]
    return Found(expired_ids, continue_after, needs_revisit=len(expired_ids) < len(task_by_record))


def release_generated_keys(principal: Principal, keys: Sequence[str]) -> Release:
    """Returns those keys of a relay's sent entries whose tasks were deleted early, so that it deletes the entries.

    The records of the generated ones are deleted here. A key without a record is left out: a restore may have lost its
    task, and `orbit_recover` then needs the entry.
    """
    days = succeeded_days()
    if days is None or not keys:
        return Release(days, [])
    records = _records_visible_to(principal, keys)
    deleted_task_ids = _deleted_tasks(
        [record.task_id or "" for record in records], above=_floor_of_early_deletions(days)
    )
    released_records = [record for record in records if record.task_id in deleted_task_ids]
    # A key that the caller chose keeps its record.
    generated_ids = sorted(record.pk for record in released_records if is_outbox_key(record.idempotency_key))

    def delete_records(tx: Tx) -> int:
        note_deleted(max(deleted_task_ids))
        where = f"record_id IN ({dialect.placeholders(generated_ids)})"
        return tx.execute(f"DELETE FROM orbit_idempotency_record WHERE {where}", generated_ids)

    if generated_ids and generated_key_days() is not None:
        telemetry.PRUNED.labels(kind=GENERATED_KEYS).inc(run_idempotent_transaction(delete_records))
    return Release(days, [record.idempotency_key for record in released_records])


def _records_visible_to(principal: Principal, keys: Sequence[str]) -> list[IdempotencyRecord]:
    with_keys = IdempotencyRecord.objects.filter(
        namespace_id=principal.namespace_id, operation=Operation.TASK_SUBMIT, idempotency_key__in=keys
    )
    records = using_index(with_keys, "idempotency_key_unique")
    return [record for record in records if principal.in_scope(record.queue_id or "")]


def _floor_of_early_deletions(succeeded_days: int) -> str:
    """Returns the ID above which a missing task counts as deleted early.

    An older one may instead have failed, and been deleted after the usual period.
    """
    tasks_days = settings.ORBIT.retain_tasks_days
    if succeeded_days >= tasks_days:
        return BEFORE_ALL_IDS
    return ids.id_floor(max(0, cutoff_of(tasks_days)))


def _deleted_tasks(task_ids: Collection[str], *, above: str) -> set[str]:
    recent = {task_id for task_id in task_ids if task_id > above}
    return recent - set(with_ids(Task, recent).values_list("pk", flat=True))
