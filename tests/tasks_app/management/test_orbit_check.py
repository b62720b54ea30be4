"""orbit_check: says what is wrong, exits with 1, repairs counters only."""

import io
import json
from functools import partial

import pytest

from tasks_app.models import AuditEntry, Queue, Task
from tests.tasks_app.factories import Tenant, submit, submit_together
from tests.tasks_app.management.commands import failure, output


@pytest.fixture(autouse=True)
def one_task(tenant: Tenant) -> None:
    submit(tenant)


run = partial(output, "orbit_check")


def failing_run(*arguments: str) -> tuple[str, str]:
    """(what was printed, the error)."""
    printed = io.StringIO()
    error = failure("orbit_check", *arguments, into=printed)
    return printed.getvalue(), error


def break_counter() -> None:
    Queue.objects.update(unfinished=5)


def break_revision() -> None:
    Task.objects.update(revision=5)


def test_a_sound_database_passes(tenant: Tenant) -> None:
    said = run()
    assert "everything holds" in said
    for name in ("counters", "attempts", "leases", "ownership", "revisions", "receipts", "lanes", "feed"):
        assert f"{name}: OK" in said


def test_prints_what_is_wrong_and_fails(tenant: Tenant) -> None:
    break_counter()
    break_revision()
    said, error = failing_run()
    assert f"queue {tenant.queue_id}: unfinished is 5, but counting the tasks gives 1" in said
    assert "is at revision 5" in said
    assert error == "2 faults (counters, revisions)"
    assert Queue.objects.get().unfinished == 5, "without --repair nothing is changed"


def test_repairs_counters_and_nothing_else(tenant: Tenant) -> None:
    break_counter()
    break_revision()
    said, error = failing_run("--repair")
    assert f"repaired: queue {tenant.queue_id}" in said
    assert error == "1 faults (revisions)"
    assert Queue.objects.get().unfinished == 1
    assert Task.objects.get().revision == 5


def test_runs_one_check_alone(tenant: Tenant) -> None:
    break_counter()
    assert "counters" not in run("--only", "revisions")
    failing_run("--only", "nothing")


def test_json_is_for_programs(tenant: Tenant) -> None:
    assert json.loads(run("--json"))["counters"] == []
    break_counter()
    said, _ = failing_run("--json")
    (finding,) = json.loads(said)["counters"]
    assert finding["object_id"] == f"queue {tenant.queue_id}"
    assert (finding["is_note"], finding["repaired"]) == (False, False)


def test_shows_the_first_of_many(tenant: Tenant) -> None:
    submit_together(tenant, *[{}] * 55)
    break_revision()
    said, error = failing_run("--only", "revisions")
    assert said.count("is at revision 5") == 50 and "… and 6 more" in said
    assert error == "56 faults (revisions)"


def test_each_whole_run_leaves_an_audit_entry(tenant: Tenant) -> None:
    run()
    break_counter()
    failing_run()
    run("--only", "revisions")
    assert "everything holds" in run("--repair")
    entries = AuditEntry.objects.filter(action="check.run").order_by("audit_id")
    found = [json.loads(entry.data or "") for entry in entries]
    assert [(data["faults"], data["repaired"]) for data in found] == [(0, 0), (1, 0), (0, 1)]
    assert AuditEntry.objects.get(action="counter.repair").object_id == tenant.queue_id
