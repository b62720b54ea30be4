"""Replaces the table of failures with that of endings, and fills it with what workers may not have followed up yet.

Workers before 2.0 read settlements and Celery's endings from the event feed, with cursors that Orbit does not know. So
some endings are listed again, which is harmless: a follow-up task has an idempotency key, and a Celery result is
compared before it is changed.
"""

from typing import Any, Final

from django.apps.registry import Apps
from django.db import migrations, models
from django.db.backends.base.schema import BaseDatabaseSchemaEditor

import tasks_app.fields
from tasks_app.databases.column_comments import AlterColumnComments
from tasks_app.databases.transactions import database_now_us
from tasks_app.ids import id_floor
from tasks_app.instants import US_PER_SECOND
from tasks_app.models.constraints import at_least, exactly_when, is_member

BATCH_ROWS = 10_000
LOOK_BACK_US: Final = 30 * 24 * 3600 * US_PER_SECOND  # An older settlement would not be listed.
# An event without a position has had no reader. One with a position may have had only another reader, such as a
# webhook, so this many of those count as unread too. The routine checks of Celery's follower find any earlier ones.
CELERY_POSITIONS = 20_000

_INSERT: Final = (
    "INSERT INTO orbit_ending"
    " (ending_id, namespace_id, kind, handler_ref, task_id, queue_id, state, revision, event_type)"
)
_FAILURES: Final = (
    f"{_INSERT} SELECT t.task_id, t.namespace_id, 'FAILURE', t.handler_ref, t.task_id, t.queue_id, t.state, t.revision,"
    " NULL FROM orbit_failure f JOIN orbit_task t ON t.task_id = f.task_id"
    " LEFT JOIN orbit_ending done ON done.ending_id = f.task_id"
    " WHERE f.task_id > %s AND f.task_id <= %s AND done.ending_id IS NULL"
)
_IS_SETTLEMENT: Final = "e.type = 'RECONCILED' AND e.state <> 'UNKNOWN'"


def _from_events(kind: str, condition: str) -> str:
    return (
        f"{_INSERT} SELECT e.event_id, e.namespace_id, '{kind}', t.handler_ref, e.task_id, e.queue_id, e.state,"
        " e.revision, e.type FROM orbit_event e JOIN orbit_task t ON t.task_id = e.task_id"
        " JOIN orbit_handler h ON h.handler_ref = t.handler_ref"
        " LEFT JOIN orbit_ending done ON done.ending_id = e.event_id"
        " WHERE e.event_id > %s AND e.event_id <= %s AND done.ending_id IS NULL"
        f" AND e.state IN ('SUCCEEDED', 'FAILED', 'CANCELED', 'EXPIRED', 'UNKNOWN') AND {condition}"
    )


def _run_in_batches(cursor: Any, statements: list[str], table: str, key: str, after: str = "") -> None:
    """Runs the statements for each batch of the table's rows, with the key before the batch and its last key."""
    batch = f"SELECT {key} FROM {table} WHERE {key} > %s ORDER BY {key} LIMIT {BATCH_ROWS}"
    while True:
        cursor.execute(f"SELECT MAX({key}) FROM ({batch}) batch", [after])
        (last,) = cursor.fetchone()
        if last is None:
            return
        for statement in statements:
            cursor.execute(statement, [after, last])
        after = last


def fill(apps: Apps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    connection = schema_editor.connection
    with connection.cursor() as cursor:
        if "orbit_failure" not in connection.introspection.table_names(cursor):
            return  # An interrupted run has got past this step.
        _run_in_batches(cursor, [_FAILURES], "orbit_failure", "task_id")
        statements = [_from_events("SETTLEMENT", f"{_IS_SETTLEMENT} AND h.handler_version <> 'celery'")]
        cursor.execute("SELECT 1 FROM orbit_handler WHERE handler_version = 'celery' LIMIT 1")
        if cursor.fetchone():
            head = "SELECT feed.position FROM orbit_event_head feed WHERE feed.namespace_id = e.namespace_id"
            is_unread = f"(e.position IS NULL OR e.position > ({head}) - {CELERY_POSITIONS})"
            statements.append(_from_events("CELERY", f"{is_unread} AND h.handler_version = 'celery'"))
        _run_in_batches(cursor, statements, "orbit_event", "event_id", id_floor(database_now_us() - LOOK_BACK_US))


class Migration(migrations.Migration):
    needs_stopped_servers = True

    dependencies = [("tasks_app", "0063_mark_restored_tasks")]

    operations = [
        migrations.CreateModel(
            name="Ending",
            fields=[
                (
                    "ending_id",
                    tasks_app.fields.IdField(
                        db_comment="the task's ID for a FAILURE; otherwise the event's ID",
                        primary_key=True,
                        serialize=False,
                    ),
                ),
                ("namespace_id", tasks_app.fields.IdField(db_comment="the namespace that it belongs to")),
                ("kind", tasks_app.fields.AsciiField(db_comment="FAILURE, SETTLEMENT or CELERY", max_length=10)),
                ("handler_ref", models.BigIntegerField(db_comment="the task's orbit_handler row")),
                ("task_id", tasks_app.fields.IdField(db_comment="the task's ID")),
                ("queue_id", tasks_app.fields.IdField(db_comment="the task's queue")),
                (
                    "state",
                    tasks_app.fields.AsciiField(db_comment="the task's state when this was recorded", max_length=9),
                ),
                ("revision", models.BigIntegerField(db_comment="the task's revision when this was recorded")),
                (
                    "event_type",
                    tasks_app.fields.AsciiField(
                        db_comment="see EventType in states.py; NULL for a FAILURE", max_length=16, null=True
                    ),
                ),
            ],
            options={
                "db_table": "orbit_ending",
                "default_permissions": (),
                "indexes": [
                    models.Index(fields=["namespace_id", "kind", "handler_ref", "ending_id"], name="ending_to_follow"),
                    models.Index(fields=["task_id"], name="ending_of_task"),
                ],
                "constraints": [
                    is_member("ending_kind_known", "kind", ["FAILURE", "SETTLEMENT", "CELERY"]),
                    is_member("ending_state_known", "state", ["CANCELED", "EXPIRED", "FAILED", "SUCCEEDED", "UNKNOWN"]),
                    at_least("ending_revision_positive", "revision", 1),
                    exactly_when("ending_event_fits_kind", "event_type", condition=~models.Q(kind="FAILURE")),
                ],
            },
        ),
        migrations.RunPython(fill, migrations.RunPython.noop, atomic=False),
        migrations.DeleteModel("Failure"),
        AlterColumnComments({"failurewatch": {"watch_id": "surrogate key"}}),
    ]
