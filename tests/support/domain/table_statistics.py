"""Fixes what PostgreSQL's planner knows about the tables that grow."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from django.db import connection

from tasks_app.domain.core.attempts import attempts
from tasks_app.domain.queries import event_feed
from tests.support import engine, postgres_databases
from tests.tasks_app import factories as f

GROWING_TABLES = [
    f"orbit_{name}"
    for name in (
        *("task", "attempt", "event", "step", "wait", "child", "task_log", "idempotency_record"),
        *("resource_key", "key_backlog", "fairness_key", "burst"),
    )
]
ON_POSTGRESQL = engine.chosen_engine() == engine.POSTGRESQL


@pytest.fixture(params=["empty", "stale"] if ON_POSTGRESQL else None)
def misleading_statistics(request: pytest.FixtureRequest, database: None) -> Iterator[None]:
    """On PostgreSQL, runs a test without statistics, and with those of another tenant's finished tasks."""
    if not ON_POSTGRESQL:
        yield
        return
    with without_statistics():
        if request.param == "stale":
            analyze_finished_tasks()
        yield


@contextmanager
def without_statistics() -> Iterator[None]:
    """Makes the tables like new ones, and keeps autovacuum from analyzing them."""
    f.execute("; ".join(f"ALTER TABLE {table} SET (autovacuum_enabled = off)" for table in GROWING_TABLES))
    discard_rows_and_statistics()
    try:
        yield
    finally:
        f.execute("; ".join(f"ALTER TABLE {table} RESET (autovacuum_enabled)" for table in GROWING_TABLES))


def discard_rows_and_statistics() -> None:
    f.execute(f"TRUNCATE {', '.join(GROWING_TABLES)}")
    with postgres_databases.connect(engine.postgres_admin_url(connection.settings_dict["NAME"])) as admin:
        admin.execute("DELETE FROM pg_statistic WHERE starelid = ANY(%s::regclass[])", [GROWING_TABLES])


def analyze_finished_tasks() -> None:
    tenant = f.make_tenant()
    f.submit_together(tenant, *[{}] * 20)
    attempts.move([f.report_of(offer) for offer in f.run_all(tenant, 20)])
    event_feed.assign_positions(tenant.namespace_id)
    analyze_tables()


def analyze_tables() -> None:
    f.execute(f"{'ANALYZE' if ON_POSTGRESQL else 'ANALYZE TABLE'} {', '.join(GROWING_TABLES)}")
