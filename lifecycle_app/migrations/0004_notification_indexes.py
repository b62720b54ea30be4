"""Adds the indexes and the check that replace two constraints of notifications, while servers keep writing them."""

from typing import Any

from django.db import migrations, models
from django.db.migrations.state import ProjectState

from tasks_app.migrations._online_checks import AddCheckOnline
from tasks_app.models.constraints import is_member
from tasks_app.shared.online_indexes import OnlineIndexes

STATUSES = [
    *("SUBMITTED", "DOWNLOADING", "WAITING_COMPRESSION", "COMPRESSING", "COMPLETE", "SUBMIT_UNKNOWN"),
    *("DELETE_PENDING", "DELETE_FAILED", "DELETED", "RELEASED"),
]


class AddIndexOnline(migrations.AddIndex):
    """Like AddIndex, but it blocks no writes on PostgreSQL, and it can be repeated after an interruption."""

    def database_forwards(
        self, app_label: str, schema_editor: Any, from_state: ProjectState, to_state: ProjectState
    ) -> None:
        meta, connection = to_state.apps.get_model(app_label, self.model_name)._meta, schema_editor.connection
        if connection.vendor == "postgresql":
            columns = ", ".join(meta.get_field(name).column for name in self.index.fields)
            OnlineIndexes(connection, meta.db_table).create(self.index.name, f"({columns})")
            return
        with connection.cursor() as cursor:
            existing = connection.introspection.get_constraints(cursor, meta.db_table)
        if self.index.name not in existing:
            super().database_forwards(app_label, schema_editor, from_state, to_state)


class Migration(migrations.Migration):
    atomic = False

    dependencies = [("lifecycle_app", "0003_plain_comments")]

    operations = [
        AddIndexOnline("notification", models.Index(fields=["gid", "namespace"], name="notification_of_gid")),
        AddIndexOnline("notification", models.Index(fields=["operation_id"], name="notification_of_operation")),
        AddCheckOnline("notification", is_member("notification_status_is_known", "status", STATUSES)),
    ]
