"""Makes the query planner use current index statistics (docs/internals/decisions/indexes.md)."""

from django.db import connection

from tasks_app.databases.backend import backend_of


class StatisticsRefresh:
    def __init__(self) -> None:
        # Only MySQL uses this. It is kept by database server, because one that takes over needs its own ANALYZE.
        self._rows_when_analyzed: dict[tuple[str, str], int] = {}

    def step(self) -> None:
        tables = sorted(name for name in connection.introspection.django_table_names() if name.startswith("orbit_"))
        backend_of(connection).upkeep.refresh_statistics(tables, self._rows_when_analyzed)
