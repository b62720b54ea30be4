"""Checks the configured database for `make doctor`; needs Django."""

import os
import sys
import time
from typing import Any

import django
from django.conf import settings
from django.db import DatabaseError, connection
from django.db.migrations.executor import MigrationExecutor

from tasks_app.databases.backend import backend_of
from tasks_app.databases.upkeep import server_faults
from tools.doctor import Findings

SKEW_SECONDS_MAX = 1.0


def main() -> int:
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "orbit_project.settings")
    django.setup()
    findings, url = Findings(), str(settings.ORBIT.database_url)
    try:
        connection.ensure_connection()
    except DatabaseError as error:
        findings.line("database", False, f"{url}: {error}", "start the server, or fix ORBIT_DATABASE_URL")
        return findings.to_fix
    findings.line("database", True, url)
    if not _check_server(findings):
        return findings.to_fix
    executor = MigrationExecutor(connection)
    waiting = len(executor.migration_plan(executor.loader.graph.leaf_nodes()))
    seen = f"{waiting} to apply" if waiting else "all applied"
    findings.line("migrations", waiting == 0, seen, "make run   (or .venv/bin/python manage.py migrate)")
    return findings.to_fix


def _check_server(findings: Findings) -> bool:
    """Checks the database's settings and clock. Returns False if a fault may keep Orbit from querying it."""
    faults = server_faults(connection)
    for fault in faults:
        findings.line("server", False, fault, "docs/reference/settings.md, Databases")
    if faults:
        return False
    backend = backend_of(connection)
    if clock := backend.dialect.now_us_sql:
        skew = _ask(f"SELECT {clock}") / 1_000_000 - time.time()
        off = f"the database clock differs from this machine's by {skew:+.3f} s"
        findings.line("clock", abs(skew) < SKEW_SECONDS_MAX, off, "run NTP on both")
    findings.line("server", True, backend.upkeep.summary())
    return True


def _ask(statement: str) -> Any:
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchone()[0]


if __name__ == "__main__":
    sys.exit(main())
