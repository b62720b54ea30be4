"""Makes SQLite commit a migration together with the record that it was applied.

Django records a migration after its transaction if it has deferred statements, such as the indexes of a new table. A
process that dies in between leaves changes on which the next `migrate` fails.
"""

from collections.abc import Sequence

from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations import Migration
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState


def record_atomically(plan: Sequence[tuple[Migration, bool]]) -> None:
    for migration, is_backwards in plan:
        if not is_backwards:
            migration.operations = [*migration.operations, _RunDeferredSql()]


class _RunDeferredSql(Operation):
    """Runs the deferred statements early. With none left, Django records the migration inside its transaction."""

    def state_forwards(self, app_label: str, state: ProjectState) -> None:
        """Changes no model."""

    def database_forwards(
        self, app_label: str, schema_editor: BaseDatabaseSchemaEditor, from_state: ProjectState, to_state: ProjectState
    ) -> None:
        while schema_editor.deferred_sql:
            schema_editor.execute(schema_editor.deferred_sql.pop(0), None)
