"""Finds the old audit entries of submissions."""

from django.conf import settings

from tasks_app import ids
from tasks_app.databases.transactions import Tx
from tasks_app.domain.upkeep.retention import (
    audit_position,
    queries,
    short_history,
)
from tasks_app.domain.upkeep.retention.kind import Expired, cutoff_of
from tasks_app.domain.upkeep.retention.queries import of_ended_tasks
from tasks_app.instants import US_PER_MS


def find_submissions(tx: Tx, after: str, cutoff: int, size: int) -> Expired:
    """Finds the old audit entries of submissions whose tasks have ended.

    It continues from the stored position. Even a short batch returns its last key, so that the key is stored.
    No entry is read twice. An entry whose task is still unfinished therefore stays as long as the rest of the log.
    """
    after = after or audit_position.read()
    rows, _ = queries.oldest_rows(
        tx, "orbit_audit_entry", "audit_id", "object_id, actor_kind, action", after, cutoff, size
    )
    submissions = [
        (audit_id, task_id)
        for audit_id, task_id, actor_kind, action in rows
        if actor_kind in short_history.SUBMISSION_ACTORS and action in short_history.SUBMISSION_ACTIONS
    ]
    return of_ended_tasks(submissions), rows[-1][0] if rows else None


def submissions_audited_from() -> int:
    """The time after which every submission has its audit entry, even if the period used to be shorter."""
    position = audit_position.read()
    searched_until = ids.time_of(position) + US_PER_MS if position else 0
    return max(searched_until, cutoff_of(settings.ORBIT.retain_submission_audit_days))
