"""Deletes rows that are older than their retention period, in small batches, while Orbit is running.

`registry` lists the kinds of rows with their periods, and names the functions that find and delete each. `batches`
deletes the expired rows of one kind, at the speed that `pacing` allows. `rounds` does that for one kind after another,
and `progress` stores how far it got. See docs/internals/decisions/retention.md.
"""

from tasks_app.domain.upkeep.retention.batches import run
from tasks_app.domain.upkeep.retention.kind import Kind, cutoff_of
from tasks_app.domain.upkeep.retention.old_tasks import dead_letters_days
from tasks_app.domain.upkeep.retention.overdue import is_behind
from tasks_app.domain.upkeep.retention.pacing import pause_seconds
from tasks_app.domain.upkeep.retention.registry import kinds, register
from tasks_app.domain.upkeep.retention.rounds import Retention, resume
from tasks_app.domain.upkeep.retention.simple_kinds import expiring_by_age
from tasks_app.domain.upkeep.retention.submission_audit import submissions_audited_from

__all__ = [
    "Kind",
    "Retention",
    "cutoff_of",
    "dead_letters_days",
    "expiring_by_age",
    "is_behind",
    "kinds",
    "pause_seconds",
    "register",
    "resume",
    "run",
    "submissions_audited_from",
]
