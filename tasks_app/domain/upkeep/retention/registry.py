"""Lists the kinds of rows that retention deletes."""

from django.conf import settings

from tasks_app.domain.reports import throughput
from tasks_app.domain.upkeep import sequences
from tasks_app.domain.upkeep.retention import audit_position, deleted_plans, old_throughput, short_history
from tasks_app.domain.upkeep.retention.generated_keys import GENERATED_KEYS, _find_generated_keys
from tasks_app.domain.upkeep.retention.kind import Kind
from tasks_app.domain.upkeep.retention.old_tasks import (
    _delete_tasks,
    _find_overdue_tasks,
    _find_tasks,
    dead_letters_days,
)
from tasks_app.domain.upkeep.retention.queries import _delete
from tasks_app.domain.upkeep.retention.simple_kinds import (
    _delete_firings,
    _delete_joined_calls,
    _find_firings,
    _find_joined_calls,
    _keys_of_tasks,
    aged,
    with_task,
)
from tasks_app.domain.upkeep.retention.submission_audit import _find_submissions
from tasks_app.domain.upkeep.retention.succeeded_tasks import (
    _delete_succeeded,
    _find_overdue_succeeded,
    _find_succeeded,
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
        _find_tasks,
        _delete_tasks,
        resumes=True,
        find_overdue=_find_overdue_tasks,
    )
)
register(
    Kind(
        "succeeded",
        lambda: short_history.days() or settings.ORBIT.retain_tasks_days,
        _find_succeeded,
        _delete_succeeded,
        resumes=True,
        find_overdue=_find_overdue_succeeded,
    )
)
register(with_task("events", "orbit_event", "event_id", lambda: settings.ORBIT.retain_events_days))
register(aged("task logs", "orbit_task_log", "attempt_id", lambda: settings.ORBIT.retain_task_logs_days))
register(with_task("receipts", "orbit_idempotency_record", "record_id", lambda: settings.ORBIT.retain_receipts_days))
register(
    Kind(
        GENERATED_KEYS,
        lambda: short_history.key_days() or settings.ORBIT.retain_receipts_days,
        _find_generated_keys,
        lambda tx, keys, cutoff: _delete(tx, "orbit_idempotency_record", "record_id", keys),
        resumes=True,
    )
)
register(Kind("firings", lambda: settings.ORBIT.retain_tasks_days, _find_firings, _delete_firings, start=0))
register(Kind("deleted plans", dead_letters_days, deleted_plans.find, deleted_plans.delete, scans_table=True))
register(_keys_of_tasks("bursts", Burst, "orbit_burst", "burst_id"))
register(_keys_of_tasks("unique keys", UniqueKey, "orbit_unique_key", "key_id"))
register(Kind("sequences", lambda: 0, sequences.find_outdated, sequences.request_rechecks))
register(
    Kind(
        "joined calls", lambda: settings.ORBIT.retain_tasks_days, _find_joined_calls, _delete_joined_calls, resumes=True
    )
)
register(aged("audit", "orbit_audit_entry", "audit_id", lambda: settings.ORBIT.retain_audit_days))
register(
    Kind(
        "submission audit",
        lambda: settings.ORBIT.retain_submission_audit_days,
        _find_submissions,
        lambda tx, keys, cutoff: _delete(tx, "orbit_audit_entry", "audit_id", keys),
        save_position=audit_position.advance,
    )
)
register(aged("cancels", "orbit_standing_cancel", "cancel_id", lambda: settings.ORBIT.retain_audit_days))
register(aged("bulk", "orbit_bulk_operation", "bulk_id", lambda: settings.ORBIT.retain_audit_days))
register(Kind("throughput", lambda: throughput.KEPT_DAYS, old_throughput.find, old_throughput.delete))
