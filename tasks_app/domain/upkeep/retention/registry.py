"""Lists the kinds of rows that retention deletes."""

from django.conf import settings

from tasks_app.domain.reports import throughput
from tasks_app.domain.upkeep import sequences
from tasks_app.domain.upkeep.retention import audit_position, deleted_plans, old_throughput, short_history
from tasks_app.domain.upkeep.retention.generated_keys import GENERATED_KEYS, find_generated_keys
from tasks_app.domain.upkeep.retention.kind import Kind
from tasks_app.domain.upkeep.retention.old_tasks import (
    dead_letters_days,
    delete_tasks,
    find_overdue_tasks,
    find_tasks,
)
from tasks_app.domain.upkeep.retention.queries import delete_rows
from tasks_app.domain.upkeep.retention.simple_kinds import (
    delete_firings,
    delete_joined_calls,
    expiring_by_age,
    expiring_by_age_after_task,
    expiring_with_newest_task,
    find_firings,
    find_joined_calls,
)
from tasks_app.domain.upkeep.retention.submission_audit import find_submissions
from tasks_app.domain.upkeep.retention.succeeded_tasks import (
    delete_succeeded,
    find_overdue_succeeded,
    find_succeeded,
)
from tasks_app.models import Burst, UniqueKey

_kinds: dict[str, Kind] = {}


def register(kind: Kind) -> None:
    """Adds a kind; apps above this one add their own rows."""
    _kinds[kind.name] = kind


def kinds() -> tuple[Kind, ...]:
    return tuple(_kinds.values())


register(
    Kind(
        "tasks",
        lambda: settings.ORBIT.retain_tasks_days,
        find_tasks,
        delete_tasks,
        resumes=True,
        find_overdue=find_overdue_tasks,
    )
)
register(
    Kind(
        "succeeded",
        lambda: short_history.succeeded_days() or settings.ORBIT.retain_tasks_days,
        find_succeeded,
        delete_succeeded,
        resumes=True,
        find_overdue=find_overdue_succeeded,
    )
)
register(expiring_by_age_after_task("events", "orbit_event", "event_id", lambda: settings.ORBIT.retain_events_days))
register(expiring_by_age("task logs", "orbit_task_log", "attempt_id", lambda: settings.ORBIT.retain_task_logs_days))
register(
    expiring_by_age_after_task(
        "receipts", "orbit_idempotency_record", "record_id", lambda: settings.ORBIT.retain_receipts_days
    )
)
register(
    Kind(
        GENERATED_KEYS,
        lambda: short_history.generated_key_days() or settings.ORBIT.retain_receipts_days,
        find_generated_keys,
        lambda tx, keys, cutoff: delete_rows(tx, "orbit_idempotency_record", "record_id", keys),
        resumes=True,
    )
)
register(Kind("firings", lambda: settings.ORBIT.retain_tasks_days, find_firings, delete_firings, start_after=0))
register(Kind("deleted plans", dead_letters_days, deleted_plans.find, deleted_plans.delete, scans_table=True))
register(expiring_with_newest_task("bursts", Burst, "orbit_burst", "burst_id"))
register(expiring_with_newest_task("unique keys", UniqueKey, "orbit_unique_key", "key_id"))
register(Kind("sequences", lambda: 0, sequences.find_outdated, sequences.request_rechecks))
register(
    Kind("joined calls", lambda: settings.ORBIT.retain_tasks_days, find_joined_calls, delete_joined_calls, resumes=True)
)
register(expiring_by_age("audit", "orbit_audit_entry", "audit_id", lambda: settings.ORBIT.retain_audit_days))
register(
    Kind(
        "submission audit",
        lambda: settings.ORBIT.retain_submission_audit_days,
        find_submissions,
        lambda tx, keys, cutoff: delete_rows(tx, "orbit_audit_entry", "audit_id", keys),
        save_position=audit_position.advance,
    )
)
register(expiring_by_age("cancels", "orbit_standing_cancel", "cancel_id", lambda: settings.ORBIT.retain_audit_days))
register(expiring_by_age("bulk", "orbit_bulk_operation", "bulk_id", lambda: settings.ORBIT.retain_audit_days))
register(Kind("throughput", lambda: throughput.KEPT_DAYS, old_throughput.find, old_throughput.delete))
