"""Decides what `ORBIT_RETAIN_SUCCEEDED` covers: tasks that succeeded without an operator, and generated keys.

Retention deletes these rows sooner than others. "The period" is that setting's number of days, and "the other periods"
are those of the other `ORBIT_RETAIN_…` settings. A *generated key* is an idempotency key that the SDK made up, because
the caller gave none. See docs/internals/decisions/retention.md.

A principal is the credential of a caller. `settings.ORBIT.given` names the settings that were set explicitly.
"""

from collections.abc import Collection, Sequence
from typing import Final

from django.conf import settings
from django.db.models import Q, QuerySet

from tasks_app import ids
from tasks_app.databases import dialect
from tasks_app.databases.index_hints import using_index, with_ids
from tasks_app.databases.transactions import Tx, database_now_us, run_idempotent_transaction
from tasks_app.domain.tasks.queries.reads import children_sql
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.instants import US_PER_MS
from tasks_app.limits import MS_PER_DAY, SUCCEEDED_DAYS
from tasks_app.models import ActorKind, AuditEntry, Event, IdempotencyRecord, Operation, ShortHistory, Task, Webhook
from tasks_app.observability import telemetry
from tasks_app.shared.generated_keys import is_outbox_key
from tasks_app.shared.outbox.pruning import Release
from tasks_app.states import TaskState

GENERATED_KEYS: Final = "generated keys"  # the name of their kind in retention
# What users of the admin site and commands submit is kept like their other actions.
SUBMISSION_ACTORS: Final = (ActorKind.CREDENTIAL, ActorKind.SYSTEM)
SUBMISSION_ACTIONS: Final = (Operation.TASK_SUBMIT, Operation.PLAN_FIRE, "task.superseded")


def days() -> int | None:
    """The period, or None if succeeded tasks are kept like all others."""
    config = settings.ORBIT
    if config.retain_succeeded_days is not None:
        return int(config.retain_succeeded_days)
    # The shorter default applies only if the operator chose no period for tasks. It also does not apply to a database
    # from before this setting, which `needs_setting` marks.
    if _is_set("retain_tasks_days") or ShortHistory.objects.filter(needs_setting=True).exists():
        return None
    # Logs can be read only through their task, so a task is kept at least as long as its logs.
    return int(min(max(SUCCEEDED_DAYS, config.retain_task_logs_days), config.retain_tasks_days))


def key_days() -> int | None:
    """The period of generated keys, or None if they are kept like all others."""
    return None if _is_set("retain_receipts_days") else days()


def _is_set(*attributes: str) -> bool:
    return any(attribute in settings.ORBIT.given for attribute in attributes)


def exempt(task_ids: Collection[str]) -> set[str]:
    """Those of the succeeded tasks that get the other periods, because they were UNKNOWN or an operator acted."""
    if not task_ids:
        return set()
    routine = Q(actor_kind__in=SUBMISSION_ACTORS, action__in=[*SUBMISSION_ACTIONS, Operation.TASK_SIGNAL])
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


def history_ids(tx: Tx, task_ids: Sequence[str]) -> tuple[list[str], list[str]]:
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
    audit_ids = [audit_id for audit_id, action in entries if action in SUBMISSION_ACTIONS]
    # A period that the operator has set for events or audit entries takes precedence, so those rows stay.
    keeps_audit = _is_set("retain_audit_days", "retain_submission_audit_days")
    if _is_set("retain_events_days"):
        event_ids = []
    if keeps_audit:
        audit_ids = []
    return event_ids, audit_ids


def _events(task_ids: Collection[str]) -> QuerySet[Event]:
    return using_index(Event.objects.filter(task_id__in=list(task_ids)), "event_of_task")


def _audit_entries(task_ids: Collection[str]) -> QuerySet[AuditEntry]:
    return using_index(AuditEntry.objects.filter(object_id__in=list(task_ids)), "audit_of_object")


def successes_from(period: int) -> str:
    """Returns the ID above which a deleted task must have succeeded. `period` is that of succeeded tasks, in days.

    IDs begin with their time of creation, and a task above this ID is too young for `ORBIT_RETAIN_TASKS` to delete it.
    If that period is no longer than `period`, the result is "", which is below every ID.
    """
    longer = settings.ORBIT.retain_tasks_days
    return ids.id_floor(max(0, database_now_us() - longer * MS_PER_DAY * US_PER_MS)) if period < longer else ""


def deleted_tasks(task_ids: Collection[str], *, above: str) -> set[str]:
    """Returns those IDs greater than `above` whose tasks no longer exist."""
    recent = {task_id for task_id in task_ids if task_id > above}
    return recent - set(with_ids(Task, recent).values_list("pk", flat=True))


def release(principal: Principal, keys: Sequence[str]) -> Release:
    """Tells a relay which of its sent entries it may delete: those of `keys` whose succeeded tasks have been deleted.

    The idempotency records of the generated keys among them are deleted now. A key without a record is not returned: a
    restore may have lost its task, and `orbit_recover` then needs the entry.
    """
    period = days()
    if period is None or not keys:
        return Release(period, [])
    named = IdempotencyRecord.objects.filter(
        namespace_id=principal.namespace_id, operation=Operation.TASK_SUBMIT, idempotency_key__in=keys
    )
    found = using_index(named, "idempotency_key_unique")
    records = [record for record in found if principal.in_scope(record.queue_id or "")]
    deleted = deleted_tasks([record.task_id or "" for record in records], above=successes_from(period))
    released = [record for record in records if record.task_id in deleted]
    generated = sorted(record.pk for record in released if is_outbox_key(record.idempotency_key))

    def delete_keys(tx: Tx) -> int:
        note_deleted(max(deleted))
        where = f"record_id IN ({dialect.placeholders(generated)})"
        return tx.execute(f"DELETE FROM orbit_idempotency_record WHERE {where}", generated)

    if generated and key_days() is not None:
        telemetry.PRUNED.labels(kind=GENERATED_KEYS).inc(run_idempotent_transaction(delete_keys))
    return Release(period, [record.idempotency_key for record in released])


def deleted_until() -> str:
    """The highest id of a task that was deleted under the period, or whose generated key was.

    Up to this id, recovery does not take a missing task for a lost one, even if the period has changed since.
    """
    return ShortHistory.objects.values_list("deleted_until", flat=True).first() or ""


def note_deleted(task_id: str) -> None:
    """Raises `deleted_until` to this ID. Call it in the transaction that deletes the task or its key."""
    if not ShortHistory.objects.exists():
        ShortHistory.objects.bulk_create([ShortHistory(history_id=1)], ignore_conflicts=True)
    ShortHistory.objects.filter(history_id=1).exclude(deleted_until__gte=task_id).update(deleted_until=task_id)
