"""The schema editor for PostgreSQL, which adapts the models' tables and indexes to its storage.

The adaptations apply when a table or index is created. Changing one takes a migration for existing databases.
"""

from collections.abc import Sequence
from typing import Any, Final, Self

from django.db.backends.ddl_references import Statement
from django.db.backends.postgresql import schema as postgresql_schema
from django.db.models import Field, Model

from tasks_app.databases.postgresql import schema_indexes

# While a schema change waits for a table, every query of that table waits behind it, so the wait is limited. The limit
# is longer than the default `deadlock_timeout`, after which autovacuum gives up its lock. It is shorter than the lock
# timeout of Orbit's servers, so that their queries do not fail.
LOCK_TIMEOUT_MS: Final = 1_500

# Dead rows slow claims down. By default, vacuum runs only once a fifth of a table has changed, which is rare in a table
# of mostly finished tasks. These settings make it run after a fixed number of changed rows.
# Such a table also needs `vacuum_index_cleanup`, as in migration 0073.
_AUTOVACUUM: Final = (
    "autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = {0},"
    " autovacuum_analyze_scale_factor = 0, autovacuum_analyze_threshold = {0}"
)
_CHANGED_ROWS_MAX: Final = {"orbit_task": 10_000, "orbit_event": 50_000, "orbit_key_backlog": 1_000}


class DatabaseSchemaEditor(postgresql_schema.DatabaseSchemaEditor):
    def __enter__(self) -> Self:
        super().__enter__()
        if self.atomic_migration:
            self.execute(f"SET LOCAL lock_timeout = {LOCK_TIMEOUT_MS}")
        return self

    def create_model(self, model: type[Model]) -> None:
        super().create_model(model)
        table = model._meta.db_table
        if table in _CHANGED_ROWS_MAX:
            self.execute(f"ALTER TABLE {table} SET ({_AUTOVACUUM.format(_CHANGED_ROWS_MAX[table])})")
        if table in schema_indexes.ADDITIONAL:
            self.execute(schema_indexes.ADDITIONAL[table])

    def alter_field(
        self, model: type[Model], old_field: Field[Any, Any], new_field: Field[Any, Any], strict: bool = False
    ) -> None:
        """Sets a changed comment alone. Django also sets the type, which fails for a generated column's source."""
        if self._field_should_be_altered(old_field, new_field, ignore={"db_comment"}):  # type: ignore[attr-defined]
            super().alter_field(model, old_field, new_field, strict)
        elif old_field.db_comment != new_field.db_comment:
            column = f"{self.quote_name(model._meta.db_table)}.{self.quote_name(str(new_field.column))}"
            self.execute(f"COMMENT ON COLUMN {column} IS %s", [new_field.db_comment])

    def _create_index_sql(self, model: type[Model], *, name: str | None = None, **options: object) -> Statement:
        if name in schema_indexes.CONDITIONS:
            options["condition"] = schema_indexes.CONDITIONS[name]
        statement: Statement = super()._create_index_sql(model, name=name, **options)  # type: ignore[misc]
        return statement

    def _unique_sql(
        self, model: type[Model], fields: Sequence[Field[Any, Any]], name: str, **options: object
    ) -> str | None:
        if name in schema_indexes.CONDITIONS:
            options["condition"] = schema_indexes.CONDITIONS[name]
        # This moves the column in `FIRST_COLUMNS`, if any, to the front of the index.
        ordered = sorted(fields, key=lambda field: field.column != schema_indexes.FIRST_COLUMNS.get(name))
        clause: str | None = super()._unique_sql(model, ordered, name, **options)  # type: ignore[misc]
        return clause

    def _field_should_be_indexed(self, model: type[Model], field: Field[Any, Any]) -> bool:
        is_wanted = (model._meta.db_table, field.column) not in schema_indexes.UNINDEXED_REFERENCES
        return is_wanted and super()._field_should_be_indexed(model, field)  # type: ignore[misc]

    def _create_like_index_sql(self, model: type[Model], field: Field[Any, Any]) -> None:
        """Adds no second index for LIKE. With the collation "C", the first one serves prefix searches too."""
