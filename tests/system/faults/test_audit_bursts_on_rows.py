"""The auditor of bursts passes the rows that the server writes, and notices bugs that are planted in the server."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from django.db import connection

from tasks_app.contract.outbox.rows import Position
from tasks_app.domain.core.submission.submission import Submission, accept_some
from tasks_app.rules.submission_request import Debounce
from tests.system.faults.audit_bursts import audit_bursts
from tests.tasks_app import factories as f
from tests.tasks_app.factories import Tenant

pytestmark = pytest.mark.database
GROUPS = "tasks_app.domain.merging.debounce_groups"
DEBOUNCE = '"debounce": {"key": "k", "wait_ms": 60000}'


def submit(tenant: Tenant, *positions: int | None) -> None:
    """Accepts calls in one transaction. One with a position comes from an outbox."""
    submissions = []
    for number in positions:
        payload = f"{{{DEBOUNCE}}}" if number is None else f'{{"kwargs": {{{DEBOUNCE}}}}}'
        submission = f.submission_of(tenant, debounce=Debounce("k", 60_000), payload=payload)
        submissions.append(replace(submission, position=number and Position("0" * 32, number, written_at=0)))
    accept_some(tenant.principal, submissions)


def rows(statement: str) -> list[tuple]:
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return list(cursor.fetchall())


def faults(tenant: Tenant) -> list[str]:
    """Ends the waiting tasks, because the auditor needs a database at rest."""
    for task in f.rows_of("orbit_task", "finished_at IS NULL"):
        f.cancel(tenant, task.task_id)
    database = SimpleNamespace(rows=rows, column=lambda statement: [row[0] for row in rows(statement)])
    return audit_bursts(database, history=[]).faults


def test_late_calls_in_their_successors_transaction_are_no_fault(
    tenant: Tenant, monkeypatch: pytest.MonkeyPatch
) -> None:
    falling_ids = (f"{number:032x}" for number in range(9, 0, -1))  # IDs need not rise within a transaction.
    monkeypatch.setattr("tasks_app.domain.core.submission.admission.new_task_id", lambda *_: next(falling_ids))
    submit(tenant, 1)
    submit(tenant, 4, 2, 3)

    assert faults(tenant) == []


@pytest.mark.parametrize(
    ("target", "bug", "finding"),
    [
        (f"{GROUPS}.NOT_STARTED", (), "did not replace"),
        (f"{Submission.__module__}.Submission.precedes", lambda call, other: True, "replaced by the older"),
        (f"{GROUPS}._Replacement", lambda successor_id, actor: ("f" * 32, actor), "no task of its burst remained"),
        ("tasks_app.contract.start_times.due_at", lambda debounce, now, group: now + 10**8, "after its burst"),
    ],
)
def test_a_planted_bug_is_noticed(tenant: Tenant, monkeypatch: pytest.MonkeyPatch, target, bug, finding: str) -> None:
    monkeypatch.setattr(target, bug)
    submit(tenant, None)
    submit(tenant, None)

    assert any(finding in fault for fault in faults(tenant))
