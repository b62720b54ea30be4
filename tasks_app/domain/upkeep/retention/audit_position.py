"""Stores how far `retention.py` has searched the audit log for submissions, so that it reads each entry only once.

The audit entries of submissions have a retention period of their own, and can be deleted before the rest of the log.
"""

from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.models import AuditPosition


def read() -> str:
    """Returns the ID of the last audit entry that was searched, or at first "", which sorts before every ID."""
    return AuditPosition.objects.values_list("audit_id", flat=True).first() or ""


def advance(audit_id: str) -> None:
    """Stores the position. It never moves back, because another server may be further ahead."""

    def save(tx: Tx) -> None:
        # The table has one row, with the ID 1. If the update changes nothing, that row is either missing or further
        # ahead. The insert creates it in the first case, and is ignored in the second.
        if not AuditPosition.objects.filter(position_id=1, audit_id__lt=audit_id).update(audit_id=audit_id):
            AuditPosition.objects.bulk_create([AuditPosition(position_id=1, audit_id=audit_id)], ignore_conflicts=True)

    run_transaction(save)
