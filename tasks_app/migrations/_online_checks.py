"""A migration operation that adds a CHECK constraint while its table is in use.

The underscore keeps Django from loading this module as a migration.
"""

from typing import Any

from django.db import migrations, transaction
from django.db.migrations.state import ProjectState

from tasks_app.shared.online_indexes import LOCK_TIMEOUT_MS


class AddCheckOnline(migrations.AddConstraint):
    """Like AddConstraint, for a migration with `atomic = False`. It can be repeated after an interruption.

    PostgreSQL checks the existing rows without blocking writes. The other engines can only copy the table, and
    writes to it wait meanwhile.
    """

    model_attribute = "model_name_lower"  # It changes one table, so `migrate` need not render the other models.

    def database_forwards(
        self, app_label: str, schema_editor: Any, from_state: ProjectState, to_state: ProjectState
    ) -> None:
        model, connection = to_state.apps.get_model(app_label, self.model_name), schema_editor.connection
        table, name = model._meta.db_table, self.constraint.name
        with connection.cursor() as cursor:
            exists = name in connection.introspection.get_constraints(cursor, table)
        if not exists:
            self._add(model, schema_editor)
        if connection.vendor == "postgresql":
            schema_editor.execute(f"ALTER TABLE {table} VALIDATE CONSTRAINT {name}")

    def _add(self, model: Any, schema_editor: Any) -> None:
        connection = schema_editor.connection
        if connection.vendor == "postgresql":
            with transaction.atomic(connection.alias):  # Queries wait behind the request for the lock, so it gives way.
                schema_editor.execute(f"SET LOCAL lock_timeout = {LOCK_TIMEOUT_MS}")
                schema_editor.execute(f"{self.constraint.create_sql(model, schema_editor)} NOT VALID", None)
        elif connection.vendor == "sqlite":
            with transaction.atomic(connection.alias):
                schema_editor.add_constraint(model, self.constraint)
        else:
            schema_editor.add_constraint(model, self.constraint)
