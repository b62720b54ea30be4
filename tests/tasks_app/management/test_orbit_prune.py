"""orbit_prune: retention by hand."""

import time

import pytest

from tasks_app.databases.transactions import Tx
from tasks_app.models import Task
from tests.tasks_app.factories import Tenant, cancel, now, submit
from tests.tasks_app.management.commands import output

DAY = 86_400_000_000


@pytest.fixture(autouse=True)
def a_month_later(tenant: Tenant, monkeypatch: pytest.MonkeyPatch) -> None:
    for _ in range(3):
        cancel(tenant, submit(tenant))
    submit(tenant)
    later = now() + 31 * DAY
    monkeypatch.setattr(Tx, "now_us", property(lambda self: later))
    monkeypatch.setattr(time, "sleep", lambda seconds: None)


@pytest.mark.smoke
def test_says_what_was_deleted_by_kind_and_a_dry_run_what_would_be() -> None:
    assert "tasks: 3 would be deleted" in output("orbit_prune", "--dry-run")
    said = output("orbit_prune")
    assert "tasks: 3 deleted (kept for 30 days)" in said
    assert "events: 6 deleted (kept for 30 days)" in said
    assert "receipts: 0 deleted (kept for 90 days)" in said
    assert Task.objects.count() == 1
