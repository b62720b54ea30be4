"""Fills in the columns of `orbit_task_tag` that servers before 1.10.0 do not maintain.

A tag row repeats its task's handler and final state, so that a search can filter by them in the index. When an older
server writes the row or ends the task, it leaves these columns at their defaults, `UNKNOWN_HANDLER` and `NOT_ENDED`.
Such a row is *outdated*. Searches still find it, but must read its task. To *complete* it is to copy both values to it.
"""

import time
from collections.abc import Sequence
from functools import partial
from typing import Final

from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx, reading, run_idempotent_transaction
from tasks_app.domain.tasks.queries.replay_order import in_batches
from tasks_app.domain.tasks.records import tags
from tasks_app.models import Task
from tasks_app.shared.tag_index import FINAL_STATES, NOT_ENDED, UNKNOWN_HANDLER

BATCH_ROWS = 5000
REST_SECONDS: Final = 3600  # between passes
_KEY: Final = ("namespace_id", "tag", "task_id")


class TagRowUpkeep:
    """The periodic job that passes over the tag rows without a final state, and completes the outdated ones.

    Once all are complete, only the rows of unfinished tasks are left to read.
    """

    def __init__(self) -> None:
        self._after: tuple[str, ...] = ()  # the `_KEY` of the last row that was read; empty at the start of a pass
        self._rests_until = 0.0

    def step(self) -> bool:
        """Completes one batch. Returns whether the pass continues."""
        if time.monotonic() < self._rests_until:
            return False
        with reading() as tx:
            rows = _rows_after(tx, self._after)
        outdated = {task_id for _, _, task_id, is_outdated in rows if is_outdated}
        for task_ids in in_batches(sorted(outdated)):
            run_idempotent_transaction(partial(_complete, task_ids))
        if len(rows) == BATCH_ROWS:
            self._after = rows[-1][:3]
            return True
        self._after, self._rests_until = (), time.monotonic() + REST_SECONDS
        return False


def _rows_after(tx: Tx, after: tuple[str, ...]) -> list[tuple[str, str, str, bool]]:
    """Returns the next rows without a final state, each as (namespace ID, tag, task ID, is outdated)."""
    has_ended = "(SELECT t.finished_at FROM orbit_task t WHERE t.task_id = g.task_id) IS NOT NULL"
    select = (
        f"SELECT {', '.join(_KEY)}, g.handler_ref = {UNKNOWN_HANDLER} OR {has_ended}"
        f" FROM orbit_task_tag g{tx.dialect.force_index('tag_by_state')} WHERE g.final_state = '{NOT_ENDED}'"
    )
    rows: list[tuple[str, str, str, bool]] = []
    # MariaDB cannot seek with `(a, b, c) > (x, y, z)`, so three queries continue after `after`: one for the later tasks
    # of its tag, one for the later tags of its namespace, and one for the later namespaces.
    # Each query fixes the first `equal_count` columns of `_KEY`, and requires the next column to be greater. At the
    # start of a pass, only the last query is needed.
    equal_column_counts = list(reversed(range(len(_KEY)))) if after else [0]
    for equal_count in equal_column_counts:
        where = "".join(f" AND {column} = %s" for column in _KEY[:equal_count]) + f" AND {_KEY[equal_count]} > %s"
        sql = f"{select}{where} ORDER BY {', '.join(_KEY[equal_count:])} LIMIT {BATCH_ROWS - len(rows)}"
        values = after[: equal_count + 1] if after else [""]  # "" is below every namespace ID.
        rows += tx.rows(sql, values)
    return rows


def _complete(task_ids: Sequence[str], tx: Tx) -> None:
    """Copies the tasks' handlers and final states to their tag rows. A locked task is left for the next pass."""
    tasks = with_ids(Task, task_ids).select_for_update(skip_locked=True).values_list("pk", "handler_id", "state")
    columns = {
        task_id: {"handler_ref": handler_ref, "final_state": state if state in FINAL_STATES else NOT_ENDED}
        for task_id, handler_ref, state in tasks
    }
    if columns:
        tx.script([tags.update_statement(tx, columns)])
