"""A migration operation that changes column comments without copying a table or blocking writes.

Use it instead of the `AlterField` that `makemigrations` writes, which can copy the table on MySQL, MariaDB and SQLite.
"""

import logging
from collections.abc import Mapping, Sequence
from typing import Any

from django.db import OperationalError, transaction
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState
from django.db.models import Field

from tasks_app.databases.error_codes import ROLLED_BACK_CODES
from tasks_app.databases.transactions import error_code

logger = logging.getLogger(__name__)


class AlterColumnComments(Operation):
    """`comments` maps lowercase model names to field names and their comments.

    Only PostgreSQL can change a comment by itself, so only its tables get the new text. Nothing depends on a comment,
    so a locked table keeps its comments instead of holding up the upgrade.
    """

    # This tells `migrating.py` which attribute names the affected models, so that it need not render the others.
    model_attribute = "comments"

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
        # SQLite has no comments, and MySQL and MariaDB have them inline, as part of a column's definition.
        if not features.supports_comments or features.supports_comments_inline:
            return
        for model_name, comments in self.comments.items():
            options = to_state.apps.get_model(app_label, model_name)._meta
            fields = [field for field in options.local_fields if field.name in comments]
            try:
                with transaction.atomic(schema_editor.connection.alias):
                    _set_comments(schema_editor, options.db_table, fields)
            except OperationalError as error:
                if error_code(error) not in ROLLED_BACK_CODES:
                    raise
                logger.warning("%s is busy, so its columns keep their earlier comments", options.db_table)

    def database_backwards(
        self, app_label: str, schema_editor: BaseDatabaseSchemaEditor, from_state: ProjectState, to_state: ProjectState
    ) -> None:
        self.database_forwards(app_label, schema_editor, from_state, to_state)

    def describe(self) -> str:
        return "Alter column comments"


def _set_comments(schema_editor: BaseDatabaseSchemaEditor, table: str, fields: Sequence[Field[Any, Any]]) -> None:
    for field in fields:
        column = f"{schema_editor.quote_name(table)}.{schema_editor.quote_name(str(field.column))}"
        schema_editor.execute(f"COMMENT ON COLUMN {column} IS %s", [field.db_comment])
