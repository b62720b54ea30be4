"""The example week: deterministic, sound by every check of `orbit_check`, and never written over somebody's rows."""

import io
from typing import Any

import pytest
from django.core.management import CommandError, call_command

from lifecycle_app.models import OperationIntent
from tasks_app.domain.reports import attention
from tasks_app.models import Attempt, AuditEntry, FairnessKey, KeyBacklog, Plan, PlanFiring, ResourceKey, Task
from tasks_app.states import TaskState
from tests.tasks_app.factories import make_tenant, snapshot
from tools.example_week.tasks import HOT_KEY, TABLES, WEEK_US, Made, Place, TaskMaker
from tools.example_week.tenants import TENANTS

ENDS_AT = 1_790_000_000_000_000


def write(**options: Any) -> str:
    said = io.StringIO()
    call_command("orbit_example_week", stdout=said, **options)
    return said.getvalue()


def made(seed: int, tasks: int = 1000) -> list[Made]:
    """What is made of so many tasks, as if every line had the same places."""
    keys = {HOT_KEY: 1} | {f"account-{number}": number + 2 for number in range(400)}
    places = {
        (tenant.application, line.name): Place(
            tenant, line, "n" * 32, "a" * 32, "q" * 32, "c" * 32, dict.fromkeys(line.handlers, 1), ("s" * 32,), keys
        )
        for tenant in TENANTS
        for line in tenant.lines
    }
    return list(TaskMaker(places, seed=seed, ends_at=ENDS_AT).make(tasks))


def test_the_same_seed_makes_the_same_week_and_another_seed_another():
    assert made(1) == made(1)
    assert made(1)[0].rows["orbit_task"] != made(2)[0].rows["orbit_task"]


def test_tasks_are_made_oldest_first_and_none_after_the_end():
    column = TABLES["orbit_task"].index("created_at")
    moments = [row[column] for part in made(1, 5000) for row in part.rows["orbit_task"]]
    assert moments == sorted(moments)
    assert ENDS_AT - WEEK_US < moments[0] < ENDS_AT - 6 * WEEK_US // 7
    assert moments[-1] < ENDS_AT
    assert len(moments) == 5000


def test_a_week_holds_together_and_has_what_an_operator_meets(database: None):
    assert "2000 tasks" in write(tasks=2000)
    checked = io.StringIO()
    call_command("orbit_check", stdout=checked)
    assert "everything holds" in checked.getvalue()
    assert Task.objects.count() == 2000
    assert attention.tasks_needing_attention("UNKNOWN").count and attention.tasks_needing_attention("DEAD").count
    assert attention.starving().count
    assert attention.full_queues().count and attention.paused_queues().count and attention.silent_nodes().count
    assert set(Task.objects.values_list("state", flat=True)) == set(TaskState)
    assert set(PlanFiring.objects.values_list("status", flat=True)) == {"ACCEPTED", "MISSED", "REFUSED", "SKIPPED"}
    assert Attempt.objects.filter(state="LOST").exists() and Attempt.objects.exclude(late_report=None).exists()
    assert ResourceKey.objects.filter(held__gt=0).exists() and Task.objects.filter(yields__gt=0).exists()
    assert KeyBacklog.objects.exists() and FairnessKey.objects.filter(paused=True).exists()
    assert {"ada", "grace", "lin"} <= set(AuditEntry.objects.values_list("actor", flat=True))
    assert OperationIntent.objects.filter(state="UNKNOWN").exists() and Plan.objects.count() == 5


def test_a_database_that_holds_anything_is_refused_and_left_as_it_is(database: None):
    make_tenant()
    before = snapshot()
    with pytest.raises(CommandError, match=r"already contains rows \(orbit_application\)"):
        write(tasks=1000)
    assert snapshot() == before


@pytest.mark.parametrize(
    ("options", "rule"),
    [
        ({"tasks": 999}, "--tasks must be 1000 to 10000000"),
        ({"tasks": 10_000_001}, "--tasks must be 1000 to 10000000"),
        ({"until": "yesterday"}, "--until must be an RFC 3339 time"),
    ],
)
def test_what_is_out_of_range_is_refused_by_name(database: None, options: dict[str, Any], rule: str):
    with pytest.raises(CommandError, match=rule):
        write(**options)
    assert not Task.objects.exists()
