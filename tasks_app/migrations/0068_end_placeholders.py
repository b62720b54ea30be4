"""Turns the *placeholders* that relays before 2.0 submitted for calls that were canceled unsent into tombstones.

A placeholder has a reserved delay and deadline, and waits for a cancel. This cancels those that still wait, and removes
the deadlines, which a replay would otherwise inherit. It can be repeated after an interruption.
"""

from typing import Any, Final

from django.apps.registry import Apps
from django.db import migrations, transaction
from django.db.backends.base.schema import BaseDatabaseSchemaEditor

from tasks_app.databases.transactions import database_now_us
from tasks_app.ids import new_id

BATCH_ROWS = 10_000
_IS_PLACEHOLDER: Final = "available_at = created_at + 86400000000 AND deadline_at = created_at + 86400001000"
_ENDING: Final = (
    "INSERT INTO orbit_ending"
    " (ending_id, kind, event_type, namespace_id, handler_ref, task_id, queue_id, state, revision)"
    " SELECT %s, %s, %s, t.namespace_id, t.handler_ref, t.task_id, t.queue_id, t.state, t.revision"
    " FROM orbit_task t JOIN orbit_handler h ON h.handler_ref = t.handler_ref WHERE t.task_id = %s"
)
_IS_WATCHED: Final = (
    "EXISTS (SELECT 1 FROM orbit_failure_watch w"
    " WHERE w.namespace_id = t.namespace_id AND w.handler = h.handler AND w.expires_at > %s)"
)


def end_placeholders(apps: Apps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    connection, after = schema_editor.connection, ""
    batch = f"SELECT task_id FROM orbit_task WHERE task_id > %s ORDER BY task_id LIMIT {BATCH_ROWS}"
    with connection.cursor() as cursor:
        while True:
            cursor.execute(f"SELECT MAX(task_id) FROM ({batch}) batch", [after])
            (last,) = cursor.fetchone()
            if last is None:
                return
            select = "SELECT task_id, queue_id, application_id, state FROM orbit_task"
            cursor.execute(f"{select} WHERE task_id > %s AND task_id <= %s AND {_IS_PLACEHOLDER}", [after, last])
            with transaction.atomic(connection.alias):
                for task_id, queue_id, application_id, state in cursor.fetchall():
                    if state == "SCHEDULED":
                        _cancel(cursor, task_id, queue_id, application_id)
                    without_deadline = "UPDATE orbit_task SET deadline_at = NULL, expires_in_ms = NULL"
                    cursor.execute(f"{without_deadline} WHERE task_id = %s", [task_id])
            after = last


def _cancel(cursor: Any, task_id: str, queue_id: str, application_id: str) -> None:
    """Writes what the ledger would. An earlier migration has folded the count parts of releases before 2.0."""
    now = database_now_us()
    event_id = new_id(now)
    changes = "state = 'CANCELED', revision = revision + 1, finished_at = %s, updated_at = %s"
    cursor.execute(f"UPDATE orbit_task SET {changes} WHERE task_id = %s", [now, now, task_id])
    cursor.execute(
        "INSERT INTO orbit_event (event_id, type, created_at, namespace_id, task_id, queue_id, revision, state)"
        " SELECT %s, 'CANCELED', %s, namespace_id, task_id, queue_id, revision, state FROM orbit_task"
        " WHERE task_id = %s",
        [event_id, now, task_id],
    )
    cursor.execute("UPDATE orbit_task_tag SET final_state = 'CANCELED' WHERE task_id = %s", [task_id])
    cursor.execute(f"{_ENDING} AND {_IS_WATCHED}", [task_id, "FAILURE", None, task_id, now])
    cursor.execute(f"{_ENDING} AND h.handler_version = 'celery'", [event_id, "CELERY", "CANCELED", task_id])
    for name, row_id in (("queue", queue_id), ("application", application_id)):
        cursor.execute(f"UPDATE orbit_{name} SET unfinished = unfinished - 1 WHERE {name}_id = %s", [row_id])


class Migration(migrations.Migration):
    atomic = False
    needs_stopped_servers = True

    dependencies = [("tasks_app", "0067_fill_wait_kinds")]

    operations = [migrations.RunPython(end_placeholders, migrations.RunPython.noop)]
