"""Notices that the database was restored from a backup in the same location.

The sign is a task that a client has a receipt for, but that the database does not know.
"""

from django.conf import settings

from tasks_app import ids
from tasks_app.domain.retention import cutoff_of, succeeded_tasks
from tasks_app.instants import from_datetime
from tasks_app.models import Task
from tasks_app.models.nodes import DatabaseIdentity, Node


def has_lost(task_id: str) -> bool:
    """Returns whether a restore has lost this task: it is missing, and newer than every heartbeat and recovery.

    An older task proves nothing: it may have been pruned, or sent to the database that the project used before.
    """
    accepted_at = ids.time_of(task_id)
    return not (
        Task.objects.filter(pk=task_id).exists()
        or accepted_at <= cutoff_of(settings.ORBIT.retain_tasks_days)
        or task_id <= succeeded_tasks.deleted_until()
        or Node.objects.filter(heartbeat_at__gte=accepted_at).exists()
        or DatabaseIdentity.objects.filter(recovered_at__gte=accepted_at).exists()
    )


def last_recovery_token() -> int | None:
    recovered_at = DatabaseIdentity.objects.values_list("recovered_at", flat=True).first()
    return None if recovered_at is None else from_datetime(recovered_at)
