"""The plan that the database makes for a statement."""

from collections.abc import Iterator
from typing import Any

from django.db import connection


def explain(sql: str, params: Any) -> list[dict[str, Any]]:
    """A member per column of the server's table; a line per table that the statement touches."""
    if connection.vendor == "postgresql":
        with connection.cursor() as cursor:
            cursor.execute(f"EXPLAIN (FORMAT JSON, COSTS OFF) {sql}", params or None)
            return list(_steps(cursor.fetchone()[0][0]["Plan"]))
    if connection.vendor == "sqlite":
        word = "EXPLAIN QUERY PLAN"
    else:  # MySQL shows a tree unless it is asked for the table, which is all that MariaDB has
        word = "EXPLAIN" if connection.mysql_is_mariadb else "EXPLAIN FORMAT=TRADITIONAL"  # type: ignore[attr-defined]
    with connection.cursor() as cursor:
        cursor.execute(f"{word} {sql}", params)
        names = [column[0] for column in cursor.description]
        return [dict(zip(names, line, strict=True)) for line in cursor.fetchall()]


def _steps(node: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """The scans and sorts of a PostgreSQL plan, with MariaDB's names for the members."""
    if node["Node Type"].endswith(("Scan", "Sort")):
        members = {"type": "Node Type", "table": "Relation Name", "key": "Index Name", "ref": "Index Cond"}
        yield {name: node.get(member) for name, member in members.items()}
    for child in node.get("Plans", ()):
        yield from _steps(child)
