"""A migration operation that changes column comments without copying a table or blocking writes.

Use it instead of the `AlterField` that `makemigrations` writes for a new `db_comment`. On MySQL and MariaDB, that
operation restates the whole column, which can copy the table. On SQLite, it can rebuild the table.
"""

from collections.abc import Mapping

from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState


class AlterColumnComments(Operation):
    """Sets the `db_comment` of fields. `comments` maps lowercase model names to field names and their comments.

    Only PostgreSQL can change a comment by itself, so only its tables get the new text. MySQL and MariaDB keep the
    comment that a column was created with, and SQLite stores none.
    """

    def __init__(self, comments: Mapping[str, Mapping[str, str]]) -> None:
        self.comments = comments

    def state_forwards(self, app_label: str, state: ProjectState) -> None:
        for model_name, comments in self.comments.items():
            fields = state.models[app_label, model_name].fields
            for name, comment in comments.items():
                fields[name] = fields[name].clone()  # Earlier states share the field object.
                fields[name].db_comment = comment
        state.reload_models([(app_label, model_name) for model_name in self.comments], delay=True)

    def database_forwards(
        self, app_label: str, schema_editor: BaseDatabaseSchemaEditor, from_state: ProjectState, to_state: ProjectState
    ) -> None:
        features = schema_editor.connection.features
        if not features.supports_comments or features.supports_comments_inline:
            return
        quote = schema_editor.quote_name
        for model_name, comments in self.comments.items():
            options = to_state.apps.get_model(app_label, model_name)._meta
            for field in options.local_fields:
                if field.name in comments:
                    column = f"{quote(options.db_table)}.{quote(field.column)}"
                    schema_editor.execute(f"COMMENT ON COLUMN {column} IS %s", [field.db_comment])

    def database_backwards(
        self, app_label: str, schema_editor: BaseDatabaseSchemaEditor, from_state: ProjectState, to_state: ProjectState
    ) -> None:
        """Restores the earlier comments, which `to_state` has."""
        self.database_forwards(app_label, schema_editor, from_state, to_state)

    def describe(self) -> str:
        return "Alter column comments"
