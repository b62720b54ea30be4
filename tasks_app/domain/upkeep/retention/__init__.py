"""Deletes rows that are older than their retention period, in small batches, while Orbit is running.

    kind       kept for                     counted from          never deleted before
    tasks      ORBIT_RETAIN_TASKS           the end of the task   the deletion of its replay (attempts go with it)
      dead     ORBIT_RETAIN_DEAD_LETTERS    the end of the task   (if that is longer; an audit entry records the count)
      succeeded  ORBIT_RETAIN_SUCCEEDED     the end of the task   (see `short_history`)
    events     ORBIT_RETAIN_EVENTS          the event             the end of the task
    task logs  ORBIT_RETAIN_TASK_LOGS       the start of the attempt
    receipts   ORBIT_RETAIN_RECEIPTS        acceptance            the end of the task
      generated  ORBIT_RETAIN_SUCCEEDED     acceptance            the deletion of the task
    firings    ORBIT_RETAIN_TASKS           the firing            the end of the task
    deleted plans  like dead tasks          the deletion          the deletion of its firings
    bursts     no time                      the end of the newest task of a debounced burst
    unique keys   no time                   the end of the task that held the key
    sequences  no time                      the end of a head on a server that does not know sequences
    joined calls  ORBIT_RETAIN_TASKS        the call              the deletion of the task
    audit      ORBIT_RETAIN_AUDIT           the entry
      submissions  ORBIT_RETAIN_SUBMISSION_AUDIT  the entry       (like `audit` if the task is unfinished by then)
    cancels    ORBIT_RETAIN_AUDIT           the creation of the standing cancel
    throughput two weeks at most            the span of time
    bulk       ORBIT_RETAIN_AUDIT           the confirmation of the bulk operation

Ids are time-ordered, so the rows that may be old enough are one range of the primary key. It is walked from its start:
no index on time is needed. One node at a time runs retention (`retention_progress`). A round continues where the last
one ended, and returns to the rows that had to stay only twice a day. It skips the start of a table as far as no row
there can ever expire under that period. The audit entries of submissions are read only once.

A batch is one transaction that deletes by primary key, at most 500 rows a statement. It is sized to work for
`BATCH_SECONDS_TARGET` at the speed of the previous batch, and is followed by a pause several times as long. Round trips
do not count as work, because a smaller batch needs just as many. On SQLite, where every write waits for the batch, each
one starts with a few rows: what takes long is reading pages from disk, which no earlier batch can predict.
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
    "expiring_by_age",
    "cutoff_of",
    "dead_letters_days",
    "is_behind",
    "kinds",
    "pause_seconds",
    "register",
    "resume",
    "run",
    "submissions_audited_from",
]
