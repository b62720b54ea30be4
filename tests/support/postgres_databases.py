"""Creates, opens and dumps the tests' PostgreSQL databases."""

from __future__ import annotations

import contextlib
import re
import subprocess
from collections.abc import Iterator
from typing import TYPE_CHECKING

from tests.support import engine
from tests.support.postgres import COMMAND_SECONDS_MAX, find_programs

if TYPE_CHECKING:
    import psycopg

_PSQL_COMMAND = re.compile(r"^\\(?:un)?restrict \w+$", re.MULTILINE)


@contextlib.contextmanager
def owned_database(name: str, password: str) -> Iterator[None]:
    """Create a database and an unprivileged owner of the same name, and drop both afterwards.

    The default collation is English, as at hosting providers, so that a column without `COLLATE "C"` sorts wrongly.
    """
    drop = (f'DROP DATABASE IF EXISTS "{name}" WITH (FORCE)', f'DROP ROLE IF EXISTS "{name}"')
    _as_admin(
        *drop,  # A killed process of this run may have left them.
        f"""CREATE ROLE "{name}" LOGIN PASSWORD '{password}'""",
        f"""CREATE DATABASE "{name}" OWNER "{name}" TEMPLATE template0"""
        " ENCODING 'UTF8' LOCALE_PROVIDER icu ICU_LOCALE 'en-US'",
    )
    try:
        yield
    finally:
        _as_admin(*drop)


def connect(url: str) -> psycopg.Connection:
    """Open an autocommit connection that finds Orbit's tables. It must not go through PgBouncer."""
    import psycopg

    return psycopg.connect(url, autocommit=True, options="-c search_path=orbit", cursor_factory=psycopg.ClientCursor)


def dump(url: str) -> str:
    """Return an SQL script that recreates the database's schemas and rows, for any owner."""
    programs = find_programs()
    command = ["pg_dump" if programs is None else str(programs / "pg_dump"), "--no-owner", "--rows-per-insert=500", url]
    script = subprocess.check_output(command, encoding="utf-8", timeout=COMMAND_SECONDS_MAX)
    return _PSQL_COMMAND.sub("", script)


def _as_admin(*statements: str) -> None:
    with connect(engine.postgres_admin_url()) as admin:
        for statement in statements:
            admin.execute(statement)
