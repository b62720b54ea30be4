"""Defines the lost period and the fates that a recovery gives tasks, and notices that a restore has happened.

A database that is restored in its old location does not count as a copy. The restore is noticed only when a client has
the receipt of a task that the database does not know.
"""

from enum import Enum, auto
from typing import Final, NamedTuple

from django.conf import settings

from tasks_app import ids
from tasks_app.domain import audit
from tasks_app.domain.retention import cutoff_of, succeeded_tasks
from tasks_app.instants import from_datetime
from tasks_app.models import Task
from tasks_app.models.nodes import DatabaseIdentity, Node
from tasks_app.states import RetryMode

ACTOR: Final = audit.command("orbit_recover")


class LostPeriod(NamedTuple):
    """No task started after `ended_at`. `token` is the time of the recovery."""

    ended_at: int
    token: int


class Fate(Enum):
    UNKNOWN = auto()  # It may have run, and is not safe to repeat.
    REPEATED = auto()  # It may have run, and is safe to repeat.
    NOT_DUE = auto()  # It cannot have run.
    ENDED = auto()  # It had ended without success before the backup, and may have been replayed since.


def fate_if_due(retry_mode: str) -> Fate:
    return Fate.REPEATED if retry_mode == RetryMode.SAFE else Fate.UNKNOWN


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
