"""Deletes rows that are older than their retention period, in small batches, while Orbit is running.

A *kind* is the rows with one period, and `registry.py` lists them. A row has *expired* if it is from before the
*cutoff* and nothing needs it. Succeeded tasks are deleted *early*, after `ORBIT_RETAIN_SUCCEEDED`. IDs begin with their
time of creation, so an ID also stands for a time.

A *batch* reads the next rows of a kind, and deletes the expired ones in one transaction, in *chunks*. A *round* does
that for every kind, and skips what earlier rounds have read. Twice a day it is a *revisit*, which reads again the rows
that had to stay. See docs/internals/decisions/history.md.

A task is *live* while it is unfinished or within its period. The *top* of a tree is the task without an ancestor.
"""

from tasks_app.domain.retention.batches import is_behind, run
from tasks_app.domain.retention.kind import Kind, cutoff_of
from tasks_app.domain.retention.old_tasks import dead_letters_days
from tasks_app.domain.retention.pacing import pause_seconds
from tasks_app.domain.retention.registry import kinds, register
from tasks_app.domain.retention.rounds import Retention, resume
from tasks_app.domain.retention.simple_kinds import expiring_by_age, submissions_audited_from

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
