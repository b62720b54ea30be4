"""Lists the kinds of rows that retention deletes, in the order in which a round deletes them.

A kind that waits for the deletion of another kind's rows comes after it, so one round can delete both.

kind              kept for ORBIT_RETAIN_…   counted from      and at least until
tasks             TASKS                     the task's end    its replay is deleted, and its tree does not need it
  dead letters    DEAD_LETTERS, if longer   the task's end    it no longer halts a sequence
succeeded         SUCCEEDED                 the task's end    no parent, descendant or webhook needs it
events            EVENTS                    the event         the task has ended
task logs         TASK_LOGS                 the attempt's start
receipts          RECEIPTS                  acceptance        the task has ended, and no workflow can repeat the key
generated keys    SUCCEEDED                 acceptance        the task is deleted
firings           TASKS                     the firing        the task has ended
deleted plans     like dead letters         the deletion      its firings are deleted
bursts            no period                                   the group's newest task has succeeded or is deleted
unique keys       no period                                   the task that has the key has ended
joined calls      TASKS                     the call          the task is deleted
merged calls      one day                   the task's end
merges            one day                   the task's end
positions         AUDIT                     the schedule's last change from an outbox
audit             AUDIT                     the entry
submission audit  SUBMISSION_AUDIT          the entry         the task has ended
cancels           AUDIT                     the creation of the standing cancel
bulk              AUDIT                     the confirmation of the bulk operation
throughput        two weeks at most         the start of the measured time

Receipts are idempotency records, and generated keys are the records of keys that the SDK has generated. Bursts are
debounce groups. The kind "positions" has a row for each schedule, which keeps the order of its changes from an outbox.

When several calls share one task, a *merge* names that task, and the *merged calls* record each call's tags and whether
it was canceled. A *joined call* maps the reference of a call to the task that it joined through a unique key.

By default, every round scans a kind from its start. FROM_LAST_ROUND skips the old rows that had to stay, and needs IDs
that rise with time. ONCE_PER_REVISIT is for a `find` that reads the whole table. `find_overdue` is needed only if
`find` would mislead the admin site's check of whether retention lags.
"""

from collections.abc import Sequence
from dataclasses import replace

from django.conf import settings

from tasks_app.databases.transactions import Tx
from tasks_app.domain.queries import event_feed
from tasks_app.domain.reports import throughput
from tasks_app.domain.retention import kind, old_tasks, simple_kinds, succeeded_tasks
from tasks_app.domain.retention.kind import Kind, Scan
from tasks_app.domain.retention.simple_kinds import (
    deleting_from,
    expiring_by_age,
    expiring_by_age_after_task,
    expiring_with_newest_task,
)
from tasks_app.models import Burst, UniqueKey


def _delete_events(tx: Tx, event_ids: Sequence[str], cutoff: int) -> int:
    event_feed.record_deleted_events(event_ids)
    return kind.delete_rows(tx, "orbit_event", "event_id", event_ids)


_BUILT_IN_KINDS = (
    Kind(
        "tasks",
        lambda: settings.ORBIT.retain_tasks_days,
        old_tasks.find_tasks,
        old_tasks.delete_tasks,
        Scan.FROM_LAST_ROUND,
        find_overdue=old_tasks.find_overdue_tasks,
    ),
    Kind(
        "succeeded",
        # Without a period of its own, this kind finds nothing, but a round still needs a number to compute a cutoff.
        # The same holds for generated keys.
        lambda: succeeded_tasks.succeeded_days() or settings.ORBIT.retain_tasks_days,
        succeeded_tasks.find_succeeded,
        succeeded_tasks.delete_succeeded,
        Scan.FROM_LAST_ROUND,
        find_overdue=succeeded_tasks.find_overdue_succeeded,
    ),
    replace(
        expiring_by_age_after_task("events", "orbit_event", "event_id", lambda: settings.ORBIT.retain_events_days),
        delete=_delete_events,
    ),
    expiring_by_age("task logs", "orbit_task_log", "attempt_id", lambda: settings.ORBIT.retain_task_logs_days),
    Kind(
        "receipts",
        lambda: settings.ORBIT.retain_receipts_days,
        simple_kinds.find_receipts,
        deleting_from("orbit_idempotency_record", "record_id"),
        Scan.FROM_LAST_ROUND,
    ),
    Kind(
        succeeded_tasks.GENERATED_KEYS,
        lambda: succeeded_tasks.generated_key_days() or settings.ORBIT.retain_receipts_days,
        succeeded_tasks.find_generated_keys,
        deleting_from("orbit_idempotency_record", "record_id"),
        Scan.FROM_LAST_ROUND,
    ),
    Kind(
        "firings",
        lambda: settings.ORBIT.retain_tasks_days,
        simple_kinds.find_firings,
        deleting_from("orbit_plan_firing", "id"),
        start_after=0,  # Its IDs are integers.
    ),
    Kind(
        "deleted plans",
        old_tasks.dead_letters_days,
        simple_kinds.find_deleted_plans,
        simple_kinds.delete_plans,
        Scan.ONCE_PER_REVISIT,
    ),
    expiring_with_newest_task("bursts", Burst, "orbit_burst", "burst_id"),
    expiring_with_newest_task("unique keys", UniqueKey, "orbit_unique_key", "key_id"),
    Kind(
        "joined calls",
        lambda: settings.ORBIT.retain_tasks_days,
        simple_kinds.find_joined_calls,
        deleting_from("orbit_joined_call", "call_id"),
        Scan.FROM_LAST_ROUND,
    ),
    simple_kinds.expiring_with_shared_task("merged calls", "orbit_merged_call", "row_id"),
    simple_kinds.expiring_with_shared_task("merges", "orbit_merge", "merge_id"),
    Kind(
        "positions",
        lambda: settings.ORBIT.retain_audit_days,
        simple_kinds.find_schedule_positions,
        simple_kinds.delete_schedule_positions,
        Scan.ONCE_PER_REVISIT,
    ),
    expiring_by_age("audit", "orbit_audit_entry", "audit_id", lambda: settings.ORBIT.retain_audit_days),
    Kind(
        "submission audit",
        lambda: settings.ORBIT.retain_submission_audit_days,
        simple_kinds.find_submissions,
        deleting_from("orbit_audit_entry", "audit_id"),
        # Stores how far the search has got, so that it does not read the other audit entries again.
        save_position=simple_kinds.save_audit_position,
    ),
    expiring_by_age("cancels", "orbit_standing_cancel", "cancel_id", lambda: settings.ORBIT.retain_audit_days),
    expiring_by_age("bulk", "orbit_bulk_operation", "bulk_id", lambda: settings.ORBIT.retain_audit_days),
    Kind("throughput", lambda: throughput.KEPT_DAYS, simple_kinds.find_old_throughput, simple_kinds.delete_throughput),
)
_kinds = {kind.name: kind for kind in _BUILT_IN_KINDS}


def register(kind: Kind) -> None:
    _kinds[kind.name] = kind


def kinds() -> tuple[Kind, ...]:
    return tuple(_kinds.values())
