"""The schema editor for MySQL and MariaDB, with which an interrupted migration can run again.

These servers commit each schema change on its own, and Django records a migration only after the last one. The next
`migrate` therefore repeats changes that were already made. This editor skips each one when the server says so. Looking
at the schema beforehand would miss a statement of the interrupted process that the server is still running.
"""

import logging
from collections.abc import Iterator
from typing import Any

from django.db import DatabaseError
from django.db.backends.mysql import schema as mysql_schema
from django.db.models import Model

from tasks_app.contract.schema_changes import TABLE_EXISTS, is_repetition
from tasks_app.databases.mysql.upkeep import TABLE_OPTIONS

logger = logging.getLogger(__name__)


class DatabaseSchemaEditor(mysql_schema.DatabaseSchemaEditor):
    sql_create_table = f"{mysql_schema.DatabaseSchemaEditor.sql_create_table} {TABLE_OPTIONS}"

    def execute(self, sql: Any, params: Any = ()) -> None:
        try:
            super().execute(sql, params)
        except DatabaseError as error:
            if not is_repetition(str(sql), error):
                raise
            logger.info("skipped a schema change that was already made", extra={"detail": str(error)})

    def create_model(self, model: type[Model]) -> None:
        """Also checks the columns, so that another program's table does not pass for an interrupted migration's."""
        super().create_model(model)
        if self.collect_sql:
            return
        table = model._meta.db_table
        with self.connection.cursor() as cursor:
            cursor.execute(f"SHOW COLUMNS FROM {self.quote_name(table)}")
            found = {name for name, *_ in cursor.fetchall()}
        missing = [field.column for field in model._meta.local_fields if field.column and field.column not in found]
        if missing:
            raise DatabaseError(
                TABLE_EXISTS, f"Table '{table}' already exists, without the columns {', '.join(missing)}"
            )

    def _iter_column_sql(self, *args: Any, **kwargs: Any) -> Iterator[str]:
        # Django writes COMMENT before GENERATED ALWAYS, which the servers refuse: a comment goes last.
        parts = list(super()._iter_column_sql(*args, **kwargs))  # type: ignore[misc]
        yield from sorted(parts, key=lambda part: part.lstrip().startswith("COMMENT "))
