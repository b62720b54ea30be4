"""A migration operation that adds a CHECK constraint while its table is in use.

The underscore keeps Django from loading this module as a migration.
"""

import logging
from typing import Any, Final

from django.db import migrations, transaction
from django.db.migrations.state import ProjectState

from tasks_app.contract.schema_changes import LOCK_TIMEOUT_MS

logger = logging.getLogger(__name__)

COPIED_ROWS_MAX: Final = 10_000  # Writes wait for a fraction of a second.
_IS_VALIDATED: Final = "SELECT 1 FROM pg_constraint WHERE conrelid = %s::regclass AND conname = %s AND convalidated"
_IN_SQLITE_TABLE: Final = "SELECT 1 FROM sqlite_master WHERE type = 'table' AND name = %s AND instr(sql, %s)"


class AddCheckOnline(migrations.AddConstraint):
    """Like AddConstraint, for a migration with `atomic = False`. It can be repeated after an interruption.

    PostgreSQL checks the existing rows without blocking writes. The other engines can only copy the table, and
    writes to it wait meanwhile. There, a large table stays without the constraint, so no code may rely on it.
    """

    model_attribute = "model_name_lower"  # It changes one table, so `migrate` need not render the other models.

    def database_forwards(
        self, app_label: str, schema_editor: Any, from_state: ProjectState, to_state: ProjectState
    ) -> None:
        model, connection = to_state.apps.get_model(app_label, self.model_name), schema_editor.connection
        table, name = model._meta.db_table, self.constraint.name
        if connection.vendor == "postgresql":
            self._add_and_validate(model, schema_editor)
        elif schema_editor.collect_sql:  # `sqlmigrate` cannot ask about a table that a later migration has dropped.
            schema_editor.add_constraint(model, self.constraint)
        elif self._exists(model, connection):
            return
        elif model._base_manager.using(connection.alias).order_by()[COPIED_ROWS_MAX:].exists():
            logger.warning("%s stays without the constraint %s, because adding it would block writes", table, name)
        elif connection.vendor == "sqlite":
            with transaction.atomic(connection.alias):
                schema_editor.add_constraint(model, self.constraint)
        else:
            schema_editor.add_constraint(model, self.constraint)

    def _add_and_validate(self, model: Any, schema_editor: Any) -> None:
        connection, table, name = schema_editor.connection, model._meta.db_table, self.constraint.name
        is_shown = schema_editor.collect_sql  # `sqlmigrate` must not depend on which tables exist.
        if is_shown or not self._exists(model, connection):
            with transaction.atomic(connection.alias):  # Queries wait behind the request for the lock, so it gives way.
                schema_editor.execute(f"SET LOCAL lock_timeout = {LOCK_TIMEOUT_MS}")
                schema_editor.execute(f"{self.constraint.create_sql(model, schema_editor)} NOT VALID", None)
        if is_shown or not self._is_validated(table, connection):  # A retry would wait for any VACUUM of the table.
            schema_editor.execute(f"ALTER TABLE {table} VALIDATE CONSTRAINT {name}")

    def _is_validated(self, table: str, connection: Any) -> bool:
        with connection.cursor() as cursor:
            cursor.execute(_IS_VALIDATED, [table, self.constraint.name])
            return cursor.fetchone() is not None

    def _exists(self, model: Any, connection: Any) -> bool:
        with connection.cursor() as cursor:
            if connection.vendor == "sqlite":  # Django's introspection cannot parse the definition of the task table.
                cursor.execute(_IN_SQLITE_TABLE, [model._meta.db_table, f'CONSTRAINT "{self.constraint.name}"'])
                return cursor.fetchone() is not None
            return self.constraint.name in connection.introspection.get_constraints(cursor, model._meta.db_table)
