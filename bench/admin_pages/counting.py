"""Runs the growth cases of one module, and prints their work as JSON. The database server must be otherwise idle.

Work is counted in buffers on PostgreSQL, which needs `pg_stat_statements`, and in rows on MariaDB.
"""

import json
import os
import re
import sys
from contextlib import closing
from importlib import import_module
from typing import Any, NamedTuple

import django
from django.core.management import call_command

from tests.support.databases import connect

_POSTGRESQL_TOTALS = (
    "SELECT COALESCE(SUM(shared_blks_hit + shared_blks_read), 0), COALESCE(SUM(calls), 0)"
    " FROM public.pg_stat_statements WHERE query NOT LIKE '%pg_stat_statements%'"
)
_MARIADB_ROWS = re.compile(r"Handler_(read_(?!rnd_deleted).*|icp_attempts|write|update|delete)")


class Work(NamedTuple):
    name: str
    answer: str
    units: int  # buffers or rows
    statements: int


def main(module: str, only: str) -> None:
    is_project = module.startswith("project_")
    if is_project:
        os.environ["DJANGO_SETTINGS_MODULE"] = "bench.admin_pages.project_settings"
    django.setup()
    if is_project:
        call_command("migrate", verbosity=0)
    url = os.environ["ORBIT_DATABASE_URL"]
    counter = _PostgreSQLCounter if url.startswith("postgres") else _MariaDBCounter
    works = []
    with closing(connect(url)) as connection:
        for case in import_module(f"bench.admin_pages.growth.{module}").cases():
            if re.search(only, f"{module} {case.name}"):
                counted = counter(connection.cursor())
                answer = str(case.run())
                works.append(Work(case.name, answer, *counted.so_far()))
    print(f"\n{json.dumps(works)}")


class _PostgreSQLCounter:
    def __init__(self, cursor: Any) -> None:
        self._cursor = cursor
        cursor.execute("SELECT public.pg_stat_statements_reset()")

    def so_far(self) -> tuple[int, int]:
        self._cursor.execute(_POSTGRESQL_TOTALS)
        buffers, statements = self._cursor.fetchone()
        return int(buffers), int(statements)


class _MariaDBCounter:
    def __init__(self, cursor: Any) -> None:
        self._cursor = cursor
        first_rows, _statements = self._totals()
        self._rows, self._statements = self._totals()
        self._own_rows = self._rows - first_rows  # Reading the counters raises them.

    def so_far(self) -> tuple[int, int]:
        rows, statements = self._totals()
        return rows - self._rows - self._own_rows, statements - self._statements - 1

    def _totals(self) -> tuple[int, int]:
        self._cursor.execute("SHOW GLOBAL STATUS WHERE Variable_name LIKE 'Handler%' OR Variable_name = 'Questions'")
        values = {name: int(value) for name, value in self._cursor.fetchall()}
        rows = sum(value for name, value in values.items() if _MARIADB_ROWS.fullmatch(name))
        return rows, values["Questions"]


if __name__ == "__main__":
    main(*sys.argv[1:])
