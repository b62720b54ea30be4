"""Lists show counts, attempts and actions, and leave out what every row would repeat."""

import pytest

from tasks_app.contract.retries import RetryPolicy
from tasks_app.contract.rulings import Report
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.operators import rights
from tasks_app.domain.reports import statistics
from tasks_app.states import RetryMode
from tests.support.admin.lists import found
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import TASKS, World, address, task, url

HOUR_MS = 3_600_000


def retrying(world: World):
    offer = world.started(retry=RetryPolicy(RetryMode.SAFE, 5, HOUR_MS, HOUR_MS, 1))
    f.finish(offer, Report.FAILED, retry_after_ms=HOUR_MS)
    return task(f.id_of(offer))


@pytest.mark.each_engine
def test_a_tab_counts_what_it_lists(world: World, viewer, operator, monkeypatch):
    retrying(world), world.waiting(), world.unknown(), world.failed(), world.started(), world.retried()
    other = World(f.make_tenant()).failed()
    rights.restrict_to_applications(viewer.user.pk, "viewer", frozenset({world.tenant.application_id}), actor=SYSTEM)

    def totals(query: str) -> list[str | None]:
        return [tab.total for tab in operator.get(TASKS + query).context["tabs"]]

    for tab in viewer.get(TASKS + "?attention=DEAD").context["tabs"]:
        assert tab.total == str(len(found(viewer, tab.address))), tab.label
    assert totals(f"?queue__queue_id__exact={other.queue_id}")[0] == "1"
    assert {*totals("?q=22"), *totals("?code=BROKEN")} == {None}
    monkeypatch.setattr(statistics, "COUNTED_MAX", 3)
    assert totals("")[:2] == ["3+", "3"]


def test_a_retry_shows_its_attempts_and_can_be_run_from_its_row(world: World, operator, viewer):
    run_now = address("task.run-now", retrying(world))
    world.waiting()
    for path in (TASKS, TASKS + "?question=retrying"):
        page = operator.get(path).text
        assert ">1 of 5<" in page and ">1 of 2<" not in page
        assert run_now in page and page.count("/do/run-now/") == 1 and run_now not in viewer.get(path).text


def test_a_queue_can_be_paused_and_resumed_from_its_row(world: World, operator, viewer):
    queues = url("queue_changelist")
    assert address("queue.pause", world.queue()) in operator.get(queues).text
    assert "/do/" not in viewer.get(queues).text
    assert address("queue.resume", world.paused_queue()) in operator.get(queues).text


def test_rows_name_their_namespace_only_if_there_are_several(world: World, viewer):
    world.ready(resource_key="r"), world.fairness_key(weight=2)
    lists = ["task", "queue", "resourcekey", "idempotencyrecord", "fairnesskey"]

    def rows(model: str) -> str:
        return viewer.get(url(f"{model}_changelist")).text.partition('id="result_list"')[2].partition("</table>")[0]

    assert [model for model in lists if str(world.namespace()) in rows(model)] == []
    f.make_tenant()
    assert [model for model in lists if str(world.namespace()) in rows(model)] == lists
