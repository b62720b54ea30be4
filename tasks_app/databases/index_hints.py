"""Steers a queryset to the right index with an *index hint*. Django has no API for that."""

from collections.abc import Iterable
from typing import Any, Final

from django.db.models import F, Func, Model, QuerySet, Value
from django.db.models.sql.datastructures import BaseTable

from tasks_app.databases.backend import backend_of

PRIMARY: Final = "PRIMARY"


def using_index[M: Model](rows: QuerySet[M, Any], index: str | None) -> QuerySet[M, Any]:
    """Makes the server read the model's table through `index`. With None, or on SQLite, nothing changes."""
    if index is None:
        return rows
    hinted = rows.all()
    query: Any = hinted.query
    alias = query.get_initial_alias()
    # `alias_map` is Django's private record of the FROM clause.
    query.alias_map[alias] = _HintedTable(query.alias_map[alias].table_name, alias, index)
    return hinted


def with_ids[M: Model](model: type[M], ids: Iterable[Any]) -> QuerySet[M]:
    """Selects rows by ID, with a hint. Without it, InnoDB scans a table that its statistics describe as small."""
    return using_index(model._default_manager.filter(pk__in=ids), PRIMARY)


class Opaque(Func):
    """Hides a value or a column from PostgreSQL's planner. It changes nothing on the other engines.

    The planner expects one row for a tenant that its statistics lack, and may then choose a bad index. For an opaque
    value, it expects an average tenant instead. For an opaque column, it uses no index.
    """

    template = "%(expressions)s"

    def __init__(self, hidden: str | F) -> None:
        super().__init__(Value(hidden) if isinstance(hidden, str) else hidden)

    def as_sql(self, compiler: Any, connection: Any, *args: Any, **context: Any) -> Any:
        sql, params = super().as_sql(compiler, connection, *args, **context)
        return backend_of(connection).dialect.opaque(sql), params


class _HintedTable(BaseTable):
    def __init__(self, table_name: str, alias: str, index: str) -> None:
        super().__init__(table_name, alias)
        self.index = index

    def as_sql(self, compiler: Any, connection: Any) -> Any:
        sql, params = super().as_sql(compiler, connection)
        hint = backend_of(connection).dialect.force_unique_index(self.index)
        return sql + hint, params

    def relabeled_clone(self, change_map: Any) -> _HintedTable:
        return _HintedTable(self.table_name, change_map.get(self.table_alias, self.table_alias), self.index)
