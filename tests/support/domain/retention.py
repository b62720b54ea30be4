"""Runs retention at a later time."""

import dataclasses
from collections.abc import Callable
from importlib import import_module
from typing import Any

import pytest
from django.apps import apps
from django.db import connection

from orbit_project.config.configuration import load
from tasks_app.contract.rulings import Report
from tasks_app.databases.transactions import Tx
from tasks_app.domain import retention
from tests.tasks_app import books
from tests.tasks_app.factories import Tenant, finish, now, rows_of, run_one, submit

DAY = 86_400_000_000


@pytest.fixture(autouse=True)
def receipts_may_outlive_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    """The books know no retention; orbit_check is asked instead."""
    monkeypatch.setattr(books, "assert_balanced", lambda: None)


@pytest.fixture
def in_days(monkeypatch: pytest.MonkeyPatch) -> Callable[..., Any]:
    """`in_days(31)` moves the clock that Orbit reads; `in_days(31, prune)` prunes then."""
    start = now()

    def move(days: float, then: Callable[[], Any] = lambda: None) -> None:
        monkeypatch.setattr(Tx, "now_us", property(lambda self: start + round(days * DAY)))
        monkeypatch.setattr(Tx, "now_sql", property(lambda self: str(self.now_us)))
        then()

    return move


def prune(*names: str, dry_run: bool = False) -> dict[str, int]:
    """Rows deleted by kind, without the rests."""
    return {
        kind.name: sum(batch.rows for batch in retention.run(kind, dry_run=dry_run))
        for kind in retention.kinds()
        if not names or kind.name in names
    }


def count(table: str) -> int:
    return len(rows_of(table))


def finished(tenant: Tenant, report: Report = Report.SUCCEEDED, **fields: Any) -> str:
    task_id = submit(tenant, **fields)
    finish(run_one(tenant), report, retryable=False)
    return task_id


def upgrade() -> None:
    """Makes the database one whose tenants are older than ORBIT_RETAIN_SUCCEEDED."""
    import_module("tasks_app.migrations.0035_short_history").keep_existing_periods(apps, connection.schema_editor())


def retain(settings: Any, **days: int) -> None:
    """`TASKS=5` sets ORBIT_RETAIN_TASKS."""
    loaded = load({"ORBIT_DEBUG": "1", **{f"ORBIT_RETAIN_{name}": str(value) for name, value in days.items()}})
    periods = {name: value for name, value in vars(loaded).items() if name.startswith("retain_")}
    settings.ORBIT = dataclasses.replace(settings.ORBIT, given=loaded.given, **periods)
