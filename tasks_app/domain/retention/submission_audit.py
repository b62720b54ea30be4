"""Finds the audit entries of submissions, which can be deleted before the rest of the audit log.

They lie among entries that stay much longer. So a stored position marks how far the log has been searched, and no entry
is read twice. An entry whose task is still unfinished at that time stays as long as the rest of the log.
"""

from typing import Final

from django.conf import settings

from tasks_app import ids
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain.retention import kind
from tasks_app.domain.retention.kind import BEFORE_ALL_IDS, Found, cutoff_of
from tasks_app.instants import US_PER_MS
from tasks_app.models import ActorKind, AuditPosition, Operation

# Submissions from the admin site and from commands are left out, and kept like other actions of people.
SUBMISSION_ACTORS: Final = (ActorKind.CREDENTIAL, ActorKind.SYSTEM)
SUBMISSION_ACTIONS: Final = (Operation.TASK_SUBMIT, Operation.PLAN_FIRE, "task.superseded")


def find_submissions(tx: Tx, after: str, cutoff: int, size: int) -> Found:
    after = after or _stored_position()
    columns = "object_id, actor_kind, action"
    rows, _ = kind.oldest_rows(tx, "orbit_audit_entry", "audit_id", columns, after, cutoff, size)
    submissions = [
        (audit_id, task_id)
        for audit_id, task_id, actor_kind, action in rows
        if actor_kind in SUBMISSION_ACTORS and action in SUBMISSION_ACTIONS
    ]
    # Even a read that reached the cutoff returns its last ID, so that the ID is passed to `save_position`.
    continue_after = rows[-1][0] if rows else None
    return Found(kind.of_ended_tasks(submissions), continue_after)


def submissions_audited_from() -> int:
    """Returns the time after which every submission has its audit entry, even if the period used to be shorter."""
    position = _stored_position()
    searched_until = ids.time_of(position) + US_PER_MS if position else 0
    return max(searched_until, cutoff_of(settings.ORBIT.retain_submission_audit_days))


def _stored_position() -> str:
    return AuditPosition.objects.values_list("audit_id", flat=True).first() or BEFORE_ALL_IDS


def save_position(audit_id: str) -> None:
    """The position never moves back, because another server may be further ahead."""

    def save(tx: Tx) -> None:
        # If the update changes nothing, the only row is either missing, or further ahead and the insert is ignored.
        if not AuditPosition.objects.filter(position_id=1, audit_id__lt=audit_id).update(audit_id=audit_id):
            AuditPosition.objects.bulk_create([AuditPosition(position_id=1, audit_id=audit_id)], ignore_conflicts=True)

    run_transaction(save)
