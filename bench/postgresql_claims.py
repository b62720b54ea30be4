"""Times a claim of 8 tasks on a private PostgreSQL server, behind a short and a long backlog.

`python -m bench.postgresql_claims`

Each backlog has its own database, and the samples alternate between them, so that other load affects both alike.
"""

from __future__ import annotations

import os
import statistics
import time
from typing import TYPE_CHECKING

import django
from django.core.management import call_command
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from tasks_app.databases.backend import backend_of
from tests.support.postgres import USER, PrivatePostgres, private_postgres

if TYPE_CHECKING:
    from tasks_app.domain.tasks.claims.claims import ClaimRequest

BACKLOGS = (10_000, 1_000_000)
SAMPLES = 100
# What changes the statistics before each measurement. The stale ones describe a few finished tasks.
STATISTICS = {
    "stale": [],
    "empty": ["DELETE FROM pg_statistic WHERE starelid = 'orbit_task'::regclass"],
    "current": ["ANALYZE orbit_task"],
}


def main() -> None:
    with private_postgres() as server:
        os.environ.update(
            DJANGO_SETTINGS_MODULE="orbit_project.settings",
            ORBIT_DATABASE_URL=server.create_database("original"),
            ORBIT_SECRET_KEY="a-long-key-that-only-benchmarks-ever-use",  # noqa: S106
        )
        django.setup()
        call_command("migrate", verbosity=0)
        request, task_id = prepare_queue()
        connections.close_all()
        databases = [copy_with_backlog(server, task_id, count) for count in BACKLOGS]
        for name, statements in STATISTICS.items():
            for database in databases:
                with backend_of(database).long_statements(), database.cursor() as cursor:
                    for sql in statements:
                        cursor.execute(sql)
            samples = [[claim_ms(database, request) for database in databases] for _ in range(SAMPLES)]
            short, long = map(statistics.median, zip(*samples, strict=True))
            times = f"{short:.1f} ms behind {BACKLOGS[0]:,}, {long:.1f} ms behind {BACKLOGS[1]:,}"
            print(f"{name} statistics: {times} ({long / short:.2f} ×)", flush=True)


def prepare_queue() -> tuple[ClaimRequest, str]:
    """Analyzes a drained queue, then submits the task that the backlogs copy."""
    from tests.tasks_app import factories as f

    f.execute("ALTER TABLE orbit_task SET (autovacuum_enabled = off)")
    tenant = f.make_tenant()
    f.submit_many(tenant, 20)
    for offer in f.run_all(tenant, 20):
        f.finish(offer)
    f.execute("ANALYZE orbit_task")
    task_id = f.submit(tenant)
    return f.order(tenant, limit=8), task_id


def copy_with_backlog(server: PrivatePostgres, task_id: str, count: int) -> BaseDatabaseWrapper:
    from tests.tasks_app import factories as f

    name = f"backlog_{count}"
    address = ("--host=127.0.0.1", f"--port={server.port}", f"--username={USER}")
    server.run("createdb", *address, "--template=original", name)
    database = connections["default"] = connections["default"].copy()
    database.settings_dict["NAME"] = name
    with backend_of(database).long_statements():
        f.backlog(task_id, count)
    return database


def claim_ms(database: BaseDatabaseWrapper, request: ClaimRequest) -> float:
    """Times one claim, and gives its tasks back."""
    from tasks_app.domain.tasks.claims import claims
    from tests.tasks_app import factories as f

    connections["default"] = database
    begin = time.perf_counter()
    offers = claims.claim(request).offers
    seconds = time.perf_counter() - begin
    assert len(offers) == request.limit, len(offers)
    f.release(*offers)
    return seconds * 1000


if __name__ == "__main__":
    main()
