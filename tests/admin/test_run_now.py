"""Running delayed and retrying tasks now from the admin site."""

import pytest

from orbit_project.serving.idle_poll import idle_loops
from tasks_app.admin.task_actions import bulk_selection
from tasks_app.domain.operators import bulk, bulk_runner
from tasks_app.models import BulkOperation
from tasks_app.rules.retries import RetryPolicy
from tasks_app.states import RetryMode
from tests.admin.world import World, detail, send, text, url
from tests.support.admin.bulk import drawn, finished, kept
from tests.tasks_app import factories as f

EVERYTHING = "/admin/tasks_app/task/bulk/run-now/"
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
    form = drawn(operator, EVERYTHING)
    f.come_due(again)
    f.finish(f.run_one(world.tenant), f.Report.FAILED, retryable=True)

    page = text(finished(operator, operator.post(EVERYTHING, form)["Location"]))

    assert "would only wait again" in page and f.sweep() == 1
    assert f.claim_ids(world.tenant) == [f.id_of(retrying)]


def test_an_operation_in_parts_is_stored_once_and_can_be_stopped(world: World, operator, monkeypatch):
    monkeypatch.setattr(bulk, "PART_MAX", 2)
    f.submit_many(world.tenant, 3, delay_ms=HOUR_MS)
    form = drawn(operator, EVERYTHING)
    (address,) = {operator.post(EVERYTHING, form)["Location"] for _ in range(2)}

    operator.post(address, {"stop": ""})
    assert not bulk_runner.step()
    operator.post(address)

    assert "bulk operations" not in idle_loops()
    assert "3 of 3 made due" in text(finished(operator, address))
    assert len(operator.get(url("bulkoperation_changelist")).context["cl"].result_list) == 1


def test_the_queries_of_older_nodes_do_not_find_the_operation(world: World, operator):
    world.ready(delay_ms=HOUR_MS)
    address = kept(operator, EVERYTHING)
    for change in ({"stop": ""}, {}, {}):
        assert not BulkOperation.objects.filter(run_at__isnull=False).exists()
        assert not BulkOperation.objects.exclude(form_key__contains=":").exists()
        operator.post(address, change)
