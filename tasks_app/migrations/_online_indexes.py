"""Adds an index to a table that is in use, in a migration with `atomic = False`."""

from typing import Any

from django.db import migrations
from django.db.migrations.state import ProjectState

from tasks_app.contract.schema_changes import OnlineIndexes
from tasks_app.databases.postgresql.schema_indexes import CONDITIONS


class AddIndexOnline(migrations.AddIndex):
    """Like AddIndex, but it blocks no writes on PostgreSQL, and it can be repeated after an interruption."""

    model_attribute = "model_name_lower"  # It changes one table, so `migrate` need not render the other models.

    def database_forwards(
        self, app_label: str, schema_editor: Any, from_state: ProjectState, to_state: ProjectState
    ) -> None:
        meta, connection = to_state.apps.get_model(app_label, self.model_name)._meta, schema_editor.connection
        name = self.index.name
        if connection.vendor == "postgresql":
            columns = ", ".join(meta.get_field(field).column for field in self.index.fields)
            where = f" WHERE {CONDITIONS[name]}" if name in CONDITIONS else ""
            OnlineIndexes(connection, meta.db_table).create(name, f"({columns}){where}")
            return
        with connection.cursor() as cursor:
            existing = connection.introspection.get_constraints(cursor, meta.db_table)
        if name not in existing:
            super().database_forwards(app_label, schema_editor, from_state, to_state)
