"""The schema editor for MySQL and MariaDB, with which an interrupted migration can run again.

These servers commit each schema change on its own, and Django records a migration only after the last one. The next
`migrate` therefore repeats changes that were already made. This editor skips each one when the server says so. Looking
at the schema beforehand would miss a statement of the interrupted process that the server is still running.
"""

import logging
import re
from collections.abc import Iterator
from typing import Any, Final

from django.db import DatabaseError
from django.db.backends.mysql import schema as mysql_schema
from django.db.models import Model

from tasks_app.databases.mysql.storage_engines import TABLE_OPTIONS

logger = logging.getLogger(__name__)

_TABLE_EXISTS: Final = 1050
_CANNOT_CREATE_TABLE: Final = 1005
# The start of a statement, and the errors which mean that its change was already made.
_REPETITIONS: Final = {
    r"CREATE TABLE ": {_TABLE_EXISTS},
    r"DROP TABLE ": {1051},
    r"CREATE (UNIQUE )?INDEX ": {1061},
    r"DROP INDEX ": {1091},
    r"ALTER TABLE \S+ ADD COLUMN ": {1060},
    r"ALTER TABLE \S+ ADD CONSTRAINT ": {1061, 1826, 3822},
    r"ALTER TABLE \S+ DROP [^,]+$": {1091, 3821, 3940},
    r"ALTER TABLE \S+ MODIFY ": {1054},  # A later statement of the migration has dropped the column.
}


class DatabaseSchemaEditor(mysql_schema.DatabaseSchemaEditor):
    sql_create_table = f"{mysql_schema.DatabaseSchemaEditor.sql_create_table} {TABLE_OPTIONS}"

    def execute(self, sql: Any, params: Any = ()) -> None:
        try:
            super().execute(sql, params)
        except DatabaseError as error:
            if not _is_repetition(str(sql), error):
                raise
            logger.info("skipped a schema change that was already made", extra={"detail": str(error)})

    def create_model(self, model: type[Model]) -> None:
        """Refuses to mistake another program's table of the same name for the work of an interrupted migration."""
        super().create_model(model)
        if self.collect_sql:
            return
        table = model._meta.db_table
        with self.connection.cursor() as cursor:
            cursor.execute(f"SHOW COLUMNS FROM {self.quote_name(table)}")
            found = {name for name, *_ in cursor.fetchall()}
        if missing := [
            field.column for field in model._meta.local_fields if field.column and field.column not in found
        ]:
            raise DatabaseError(
                _TABLE_EXISTS, f"Table '{table}' already exists, without the columns {', '.join(missing)}"
            )

    def _iter_column_sql(self, *args: Any, **kwargs: Any) -> Iterator[str]:
        # Django writes COMMENT before GENERATED ALWAYS, which the servers refuse: a comment goes last.
        parts = list(super()._iter_column_sql(*args, **kwargs))  # type: ignore[misc]
        yield from sorted(parts, key=lambda part: part.lstrip().startswith("COMMENT "))


def _is_repetition(statement: str, error: DatabaseError) -> bool:
    code = error.args[0] if error.args else None
    if code == _CANNOT_CREATE_TABLE:  # MariaDB has no error number of its own for a duplicate foreign key.
        return statement.startswith("ALTER TABLE ") and "errno: 121 " in str(error)
    return any(code in codes and re.match(start, statement) for start, codes in _REPETITIONS.items())
