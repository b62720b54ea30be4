"""Repairs what servers before 1.10.0 have left undone or wrong, because they ignored a later release's tables.

Each repair works in short transactions, and can be repeated after an interruption. They run only once, so no server may
run meanwhile. Servers of 1.10.0 must stop too, because they would damage what later servers store: they ignore a plan's
`own_options`, and start a task beside an interrupted one with its unique key.
"""

import json
from collections.abc import Iterator, Sequence
from typing import Any, Final

from django.apps.registry import Apps
from django.db import migrations, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.base.schema import BaseDatabaseSchemaEditor

from tasks_app.databases.transactions import database_now_us
from tasks_app.ids import id_floor
from tasks_app.instants import US_PER_SECOND

BATCH_ROWS = 1000
WITHOUT_FAILURES: Final = [f"1.{minor}.0" for minor in range(9)]  # the versions that record no failures
WATCH_LIFETIME_US: Final = (30 * 24 + 1) * 3600 * US_PER_SECOND
COMMIT_LAG_US: Final = 60 * US_PER_SECOND  # for how long after its last heartbeat a server may have committed
CONFIRMED: Final = 2**62  # the `watch_id` with which 1.10.0 keeps a confirmed failure from being recorded again


class Database:
    def __init__(self, connection: BaseDatabaseWrapper, now_us: int) -> None:
        self.connection = connection
        self.now_us = now_us

    def atomic(self) -> transaction.Atomic:
        return transaction.atomic(self.connection.alias)

    def run(self, sql: str, *params: Any) -> list[tuple[Any, ...]]:
        with self.connection.cursor() as cursor:
            cursor.execute(sql, params)
            return list(cursor.fetchall()) if cursor.description else []

    def ranges(self, table: str, key: str, after: str = "") -> Iterator[tuple[str, str]]:
        """Yields the bounds of each batch of the table's rows: the key before the batch, and its last key."""
        batch = f"SELECT {key} FROM {table} WHERE {key} > %s ORDER BY {key} LIMIT {BATCH_ROWS}"
        while keys := self.run(batch, after):
            (last,) = keys[-1]
            yield after, last
            after = last


def marks(values: Sequence[object]) -> str:
    return ", ".join(["%s"] * len(values))


def recount_queues(database: Database) -> None:
    """Replaces count parts with the true counts. Servers before 1.8.0 ignore parts, so their sums may be wrong."""
    with_parts = database.run("SELECT queue_id, application_id FROM orbit_queue WHERE parts_folded_at IS NOT NULL")
    tasks = "SELECT COUNT(*) FROM orbit_task WHERE queue_id = %s AND dispatch_at IS NOT NULL AND state IN"
    queues = "FROM orbit_queue q WHERE q.application_id = %s"
    for queue_id, application_id in with_parts:
        ((unfinished,),) = database.run(f"{tasks} ('SCHEDULED', 'READY', 'RESERVED', 'RUNNING', 'UNKNOWN')", queue_id)
        ((running,),) = database.run(f"{tasks} ('RESERVED', 'RUNNING')", queue_id)
        with database.atomic():
            if unfinished:
                # Such a server lets a queue be deleted if only parts count its tasks. Deleting also sets a limit.
                restore = "UPDATE orbit_queue SET deleted_at = NULL, max_unfinished = NULL"
                database.run(f"{restore} WHERE queue_id = %s AND deleted_at IS NOT NULL", queue_id)
            counts = "unfinished = %s, running = %s, parts_folded_at = NULL"
            database.run(f"UPDATE orbit_queue SET {counts} WHERE queue_id = %s", unfinished, running, queue_id)
            database.run("DELETE FROM orbit_count_part WHERE queue_id = %s", queue_id)
            sums = f"unfinished = (SELECT SUM(q.unfinished) {queues}), running = (SELECT SUM(q.running) {queues})"
            database.run(f"UPDATE orbit_application SET {sums} WHERE application_id = %s", *[application_id] * 3)


def record_failures(database: Database) -> None:
    """Records the failures that servers before 1.9.0 have left out since each watch was renewed."""
    older_nodes = f"SELECT MAX(heartbeat_at) FROM orbit_node WHERE version IN ({marks(WITHOUT_FAILURES)})"
    ((last_heartbeat,),) = database.run(older_nodes, *WITHOUT_FAILURES)
    if last_heartbeat is None:
        return
    incomplete = "expires_at > %s AND expires_at <= %s"
    period = (database.now_us, last_heartbeat + COMMIT_LAG_US + WATCH_LIFETIME_US)
    ((first_expiry,),) = database.run(f"SELECT MIN(expires_at) FROM orbit_failure_watch WHERE {incomplete}", *period)
    if first_expiry is None:
        return
    for bounds in database.ranges("orbit_event", "event_id", after=id_floor(first_expiry - WATCH_LIFETIME_US)):
        endings = database.run(
            "SELECT t.task_id, t.queue_id, w.watch_id, e.data FROM orbit_event e"
            " JOIN orbit_task t ON t.task_id = e.task_id JOIN orbit_handler h ON h.handler_ref = t.handler_ref"
            " JOIN orbit_failure_watch w ON w.handler = h.handler AND w.namespace_id = h.namespace_id"
            " LEFT JOIN orbit_failure f ON f.task_id = t.task_id"
            " WHERE e.event_id > %s AND e.event_id <= %s AND e.state IN ('FAILED', 'EXPIRED', 'CANCELED')"
            f" AND f.task_id IS NULL AND t.superseded_by IS NULL AND {incomplete}"
            f" AND t.finished_at >= expires_at - {WATCH_LIFETIME_US}",
            *bounds,
            *period,
        )
        failures = {ending[:3] for ending in endings if not _is_undone_replay(ending[3])}
        with database.atomic():
            for failure in sorted(failures):
                database.run("INSERT INTO orbit_failure (task_id, queue_id, watch_id) VALUES (%s, %s, %s)", *failure)
    # The renewal keeps a repeated migration from recording the confirmed failures again, once their rows are deleted.
    renewed = database.now_us + WATCH_LIFETIME_US
    with database.atomic():
        database.run(f"UPDATE orbit_failure_watch SET expires_at = %s WHERE {incomplete}", renewed, *period)


def _is_undone_replay(event_data: str | None) -> bool:
    return bool(json.loads(event_data or "{}").get("reason") == "the replay was undone")


def delete_confirmed_failures(database: Database) -> None:
    for bounds in database.ranges("orbit_failure", "task_id"):
        with database.atomic():
            delete = "DELETE FROM orbit_failure WHERE task_id > %s AND task_id <= %s AND watch_id = %s"
            database.run(delete, *bounds, CONFIRMED)


def recheck_sequences(database: Database) -> None:
    """Has the next server look at each sequence's head. A server before 1.9.0 ends one without starting the next."""
    for bounds in database.ranges("orbit_sequence", "sequence_id"):
        with database.atomic():
            database.run(
                "UPDATE orbit_sequence SET recheck_at = %s"
                " WHERE sequence_id > %s AND sequence_id <= %s AND recheck_at IS NULL",
                database.now_us,
                *bounds,
            )


def complete_tag_rows(database: Database) -> None:
    """Copies each task's handler and final state to its tag rows. Servers before 1.10.0 write neither."""
    of_task = "FROM orbit_task t WHERE t.task_id = orbit_task_tag.task_id"
    final_state = f"(SELECT CASE WHEN t.finished_at IS NULL THEN '' ELSE t.state END {of_task})"
    # This reads only the rows without a final state. On PostgreSQL, the test of the length allows their index.
    is_outdated = (
        "final_state = '' AND length(final_state) <> -1"
        f" AND (SELECT orbit_task_tag.handler_ref = 0 OR t.finished_at IS NOT NULL {of_task})"
    )
    if not database.run(f"SELECT 1 FROM orbit_task_tag WHERE {is_outdated} LIMIT 1"):
        return
    for bounds in database.ranges("orbit_task_tag", "task_id"):
        with database.atomic():
            database.run(
                f"UPDATE orbit_task_tag SET handler_ref = (SELECT t.handler_ref {of_task}), final_state = {final_state}"
                f" WHERE task_id > %s AND task_id <= %s AND {is_outdated}",
                *bounds,
            )


def mark_sensitive_tasks(database: Database) -> None:
    """Marks the replays and children of sensitive tasks, which servers that lack the option create as ordinary ones."""
    for bounds in database.ranges("orbit_erasure", "task_id"):
        erasures = database.run("SELECT task_id FROM orbit_erasure WHERE task_id > %s AND task_id <= %s", *bounds)
        _mark_descendants(database, [task_id for (task_id,) in erasures])


def _mark_descendants(database: Database, sensitive_ids: list[str]) -> None:
    while sensitive_ids:
        batch, sensitive_ids = sensitive_ids[:BATCH_ROWS], sensitive_ids[BATCH_ROWS:]
        unmarked = database.run(
            "SELECT t.task_id FROM orbit_child c JOIN orbit_task t ON t.task_id = c.child_id"
            f" WHERE c.parent_id IN ({marks(batch)}) AND t.is_sensitive IS NULL"
            " UNION SELECT t.task_id FROM orbit_task o JOIN orbit_task t ON t.task_id = o.replayed_as"
            f" WHERE o.task_id IN ({marks(batch)}) AND t.is_sensitive IS NULL",
            *batch,
            *batch,
        )
        for (task_id,) in unmarked:
            with database.atomic():
                database.run("UPDATE orbit_task SET is_sensitive = TRUE WHERE task_id = %s", task_id)
                database.run("INSERT INTO orbit_erasure (task_id, due_at) VALUES (%s, %s)", task_id, database.now_us)
            sensitive_ids.append(task_id)


def repair(apps: Apps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    database = Database(schema_editor.connection, database_now_us())
    recount_queues(database)
    record_failures(database)
    delete_confirmed_failures(database)
    recheck_sequences(database)
    complete_tag_rows(database)
    mark_sensitive_tasks(database)


class Migration(migrations.Migration):
    atomic = False
    needs_stopped_servers = True

    dependencies = [("tasks_app", "0058_feed_pruning_of_queue")]

    operations = [migrations.RunPython(repair, migrations.RunPython.noop)]
