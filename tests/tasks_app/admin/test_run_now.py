"""Running delayed and retrying tasks now from the admin site."""

import pytest

from orbit_project.serving.maintenance import idle_loops
from tasks_app.admin.task_actions import bulk_selection
from tasks_app.contract.retries import RetryPolicy
from tasks_app.domain.operators import bulk
from tasks_app.instants import format_rfc3339
from tasks_app.states import RetryMode
from tests.support.admin.bulk import button, drawn, finished, kept
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import World, detail, send, text, url

RETRIES = "/admin/tasks_app/task/bulk/run-now/"
EVERYTHING = "/admin/tasks_app/task/bulk/run-now-with-delayed/"
HOUR_MS = 3_600_000


def test_the_timeline_shows_the_request_before_its_attempt(world: World, operator):
    delayed = world.ready(delay_ms=HOUR_MS)
    send(operator, "task.run-now", delayed, reason="needed today")
    assert f"{operator.user.username} · needed today" in text(operator.get(detail(delayed)))

    f.sweep()
    f.run_one(world.tenant)

    assert [row.name for row in operator.get(detail(delayed)).context["timeline"].rows] == ["Run now", "Attempt 1"]


@pytest.mark.parametrize("form_tasks_max", [1, 10])
def test_workflows_and_tasks_that_failed_again_keep_waiting(world: World, operator, monkeypatch, form_tasks_max):
    monkeypatch.setattr(bulk_selection, "FORM_TASKS_MAX", form_tasks_max)
    world.waiting()
    retrying, again = (world.started(retry=RetryPolicy(RetryMode.SAFE, 5, HOUR_MS, HOUR_MS, 1)) for _ in range(2))
    for offer in (retrying, again):
        f.finish(offer, f.Report.FAILED, retryable=True)
    form = drawn(operator, RETRIES)
    f.come_due(again)
    f.finish(f.run_one(world.tenant), f.Report.FAILED, retryable=True)

    page = text(finished(operator, operator.post(RETRIES, form)["Location"]))

    assert f"1 of {1 if form_tasks_max == 1 else 2} made due" in page
    assert "would only wait again" not in page and f.sweep() == 1
    assert f.claim_ids(world.tenant) == [f.id_of(retrying)]


def test_an_operation_in_parts_is_stored_once_and_can_be_stopped(world: World, operator, monkeypatch):
    monkeypatch.setattr(bulk, "PART_MAX", 2)
    f.submit_many(world.tenant, 3, delay_ms=HOUR_MS)
    form = drawn(operator, EVERYTHING)
    (address,) = {operator.post(EVERYTHING, form)["Location"] for _ in range(2)}

    operator.post(address, {"stop": ""})
    assert not bulk.run_step()
    operator.post(address, button(operator, address))

    assert "bulk operations" not in idle_loops()
    assert "3 of 3 made due" in text(finished(operator, address))
    assert len(operator.get(url("bulkoperation_changelist")).context["cl"].result_list) == 1


@pytest.mark.each_engine
@pytest.mark.parametrize("form_tasks_max", [0, 10])
def test_delayed_tasks_need_their_own_choice(world: World, operator, monkeypatch, form_tasks_max):
    monkeypatch.setattr(bulk_selection, "FORM_TASKS_MAX", form_tasks_max)
    retrying = world.started(retry=RetryPolicy(RetryMode.SAFE, 5, HOUR_MS, HOUR_MS, 1))
    f.finish(retrying, f.Report.FAILED, retryable=True)
    delayed = [f.submit(world.tenant, delay_ms=hours * HOUR_MS) for hours in (24, 168)]
    f.submit(world.tenant, delay_ms=HOUR_MS, priority=5)
    query = "?urgency=0"

    assert "1 of 1 made due" in text(finished(operator, kept(operator, RETRIES + query)))
    assert f.sweep() == 1 and f.claim_ids(world.tenant) == [f.id_of(retrying)]

    for address, other, words in [(RETRIES, EVERYTHING, "are not selected"), (EVERYTHING, RETRIES, "will run early")]:
        page = operator.get(address + query).content.decode()
        assert f"2 delayed tasks {words}" in page and f'href="{other}{query}"' in page
        assert all(format_rfc3339(f.row(task).available_at) in page for task in delayed)
    assert "2 of 2 made due" in text(finished(operator, kept(operator, EVERYTHING + query)))
    assert f.sweep() == 2 and {f.state(task) for task in delayed} == {f.TaskState.READY}


def test_a_form_for_retries_cannot_confirm_delayed_tasks(world: World, operator):
    assert operator.post(EVERYTHING, drawn(operator, RETRIES)).status_code == 403
