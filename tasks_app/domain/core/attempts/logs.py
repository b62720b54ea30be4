"""Stores and reads what handlers log. Each attempt has one row with its newest lines.

Lines may be lost when a worker or a server dies. No task depends on them.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import reduce
from itertools import groupby
from operator import attrgetter
from typing import Final

from tasks_app.databases.transactions import Tx, reading, run_transaction
from tasks_app.domain.core.records.rows import require_own
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.limits import LOG_BYTES_MAX

ATTEMPTS_MAX: Final = 20  # Only the logs of a task's latest attempts are returned.


@dataclass(frozen=True, slots=True)
class Lines:
    """Whole lines, and the number of older ones that were dropped."""

    attempt_id: str
    text: str
    dropped: int = 0


def append(items: Sequence[Lines]) -> None:
    def run(tx: Tx) -> None:
        attempt_id_of = attrgetter("attempt_id")
        # Sorting also makes concurrent transactions lock the rows in the same order.
        for _, of_attempt in groupby(sorted(items, key=attempt_id_of), attempt_id_of):
            _append(tx, reduce(joined, of_attempt))

    if items:
        run_transaction(run)


def _append(tx: Tx, more: Lines) -> None:
    insert = "INSERT INTO orbit_task_log (attempt_id, content, dropped, written_at) VALUES (%s, '', 0, %s)"
    tx.execute(*tx.dialect.insert_ignore((insert, [more.attempt_id, tx.now_us])))
    select = f"SELECT content, dropped FROM orbit_task_log WHERE attempt_id = %s{tx.dialect.for_update()}"
    (stored,) = tx.rows(select, [more.attempt_id])
    log = joined(Lines(more.attempt_id, *stored), more)
    update = "UPDATE orbit_task_log SET content = %s, dropped = %s, written_at = %s WHERE attempt_id = %s"
    tx.execute(update, [log.text, log.dropped, tx.now_us, more.attempt_id])


def joined(before: Lines, more: Lines) -> Lines:
    if more.dropped:  # Lines are missing between the two. Discarding the older ones avoids a gap in the middle.
        before = Lines(before.attempt_id, "", before.dropped + before.text.count("\n"))
    whole = (before.text + more.text).encode()
    dropped = before.dropped + more.dropped
    if len(whole) <= LOG_BYTES_MAX:
        return Lines(before.attempt_id, whole.decode(), dropped)
    # Cut at the next line break. If a single line is too long, keep its end.
    start = whole.find(b"\n", len(whole) - LOG_BYTES_MAX - 1) + 1
    if start in (0, len(whole)):  # no line break before the end
        start = len(whole) - LOG_BYTES_MAX
    dropped += max(1, whole.count(b"\n", 0, start))
    return Lines(before.attempt_id, whole[start:].decode(errors="ignore"), dropped)


@dataclass(frozen=True, slots=True)
class AttemptLog:
    attempt_id: str
    number: int
    text: str
    dropped: int
    written_at: int


def of_task(principal: Principal, task_id: str) -> list[AttemptLog]:
    require_own(principal, task_id)
    with reading() as tx:
        rows = tx.rows(
            "SELECT a.attempt_id, a.number, l.content, l.dropped, l.written_at FROM orbit_attempt a"
            " JOIN orbit_task_log l ON l.attempt_id = a.attempt_id WHERE a.task_id = %s"
            f" ORDER BY a.number DESC LIMIT {ATTEMPTS_MAX}",
            [task_id],
        )
    return [AttemptLog(*row) for row in reversed(rows)]
