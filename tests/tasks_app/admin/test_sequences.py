"""An operator finds a halted sequence, sees its tasks and lets it continue."""

import pytest

from tasks_app.admin.tasks import sequences
from tasks_app.admin.tasks.as_calls import as_curl
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.operators import rights
from tasks_app.models import Plan
from tests.support.admin.bulk import confirmation
from tests.support.admin.lists import csv_rows, found
from tests.support.admin.plan_forms import active, edit
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import START, TASKS, World, address, detail, send, text
from tests.tasks_app.api.callers import Caller

pytestmark = pytest.mark.each_engine

HALTED = f"{TASKS}halted-sequences/"


@pytest.mark.smoke
def test_dismissing_the_head_lets_the_sequence_continue(world: World, operator):
    head, behind = world.failed(sequence_key="<c:42>"), world.ready(sequence_key="<c:42>")
    dashboard, page = text(operator.get(START)), text(operator.get(HALTED))
    assert HALTED in dashboard and "Waiting tasks: 1" in dashboard
    assert address("task.dismiss", head) in page and "&lt;c:42&gt;" in page
    assert "This task halts its sequence" in text(operator.get(address("task.dismiss", head)))
    assert detail(head) in text(operator.get(detail(behind)))

    send(operator, "task.dismiss", head)
    assert "No sequence is halted." in text(operator.get(HALTED))
    assert f.claim_ids(world.tenant) == [behind.pk]


def test_a_viewer_pages_through_the_halts_and_tasks_of_one_application(world: World, viewer, monkeypatch):
    monkeypatch.setattr(sequences, "ROWS_PER_PAGE", 1)
    World(f.make_tenant()).failed(sequence_key="b"), world.failed(sequence_key="a")
    head, behind = world.failed(sequence_key="b", payload='{"n": "private"}'), world.ready(sequence_key="b")
    rights.restrict_to_applications(viewer.user.pk, "v", frozenset({world.tenant.application_id}), actor=SYSTEM)

    page = text(viewer.get(f"{HALTED}?page=2"))
    assert detail(head) in page and "2–2 of 2" in page
    assert not any(hidden in page for hidden in ("private", "it broke", address("task.dismiss", head)))
    assert detail(behind) in text(viewer.get(f"{detail(head)}?tab=sequence&page=2"))
    assert found(viewer, "?q=b") == [behind.pk, head.pk]


def test_a_waiting_task_is_not_shown_as_delayed(world: World, operator):
    world.ready(sequence_key="a")
    behind = world.ready(sequence_key="a", sequence_on_failure="continue")
    for path in (TASKS, detail(behind)):
        page = text(operator.get(path))
        assert "Waiting for earlier tasks" in page and "run-now" not in page
    assert "9999-" not in operator.get(confirmation("run-now-with-delayed", "?q=a"), follow=True).text
    assert '"sequence_key": "a", "sequence_on_failure": "continue"' in as_curl(behind)
    assert [row["sequence_key"] for row in csv_rows(operator, "")] == ["a", "a"]


def test_an_edited_schedule_keeps_its_sequence(world: World, administrator):
    Caller.of(world.tenant).planned(task={"sequence_key": "ledger", "sequence_on_failure": "continue"})
    edit(administrator, plan := Plan.objects.get(), priority="3")
    task = active(plan).task
    assert (task.priority, task.sequence_key, task.sequence_on_failure) == (3, "ledger", "continue")


def test_the_page_of_an_overdue_head_says_that_it_still_runs(world: World, viewer):
    head = f.running(world.tenant, sequence_key="a", attempt_timeout_ms=1000)
    path = f"{TASKS}{f.id_of(head)}/change/"
    assert "Still running" not in text(viewer.get(path, follow=True))
    f.set_columns(head, started_at=f.now() - 3600 * f.SECOND)
    f.renew(head)
    page = text(viewer.get(path, follow=True))
    assert "Still running: worker" in page and "Its sequence waits until the code has stopped" in page
