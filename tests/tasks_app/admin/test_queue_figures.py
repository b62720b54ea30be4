"""Queues and the dashboard show what waits right now, and lead to the tasks that wait for a retry."""

import json
import re
from typing import Any

import pytest
from django.db.models import F
from django.utils.html import escape, strip_tags

from tasks_app.contract.retries import RetryPolicy
from tasks_app.contract.rulings import Report
from tasks_app.domain.reports import statistics
from tasks_app.models import OperatorTenant, Task
from tasks_app.states import RetryMode
from tests.tasks_app.admin.world import START, TASKS, World, detail, text, url
from tests.tasks_app.factories import finish, make_tenant, now

pytestmark = pytest.mark.each_engine

HOUR_MS = 3_600_000


def retrying(world: World) -> str:
    offer = world.started(retry=RetryPolicy(RetryMode.SAFE, 3, HOUR_MS, HOUR_MS, 1))
    finish(offer, Report.FAILED, retryable=True)
    move_back(offer.task.task_id, hours=-1)  # Jitter can make the back-off very short.
    return offer.task.task_id


def move_back(task_id: str, *, hours: int) -> None:
    times = {name: F(name) - hours * HOUR_MS * 1000 for name in ("available_at", "dispatch_at", "wake_at")}
    Task.objects.filter(pk=task_id).update(**times)


def listed(client: Any, queue_id: str) -> list[str]:
    """The queue's due tasks, longest wait, workers and retrying tasks."""
    [row] = [
        row for row in re.findall(r"<tr.*?</tr>", text(client.get(url("queue_changelist"))), re.S) if queue_id in row
    ]
    cells = re.findall(r"<td[^>]*field-(?:due|longest_wait|workers|retrying).*?</td>", row, re.S)
    return [strip_tags(cell).strip() for cell in cells]


def dashboard_figure(client: Any, query: str = "") -> Any:
    [stat] = [stat for stat in client.get(START + query).context["overview"]["stats"] if stat.label == "Retrying"]
    return stat


@pytest.mark.smoke
def test_the_list_and_the_page_count_only_what_is_due_and_who_takes_it(world: World, viewer, monkeypatch):
    monkeypatch.setattr("workers_app.connected_workers.SILENT_NODE_SECONDS", 3600)
    idle, _foreign = world.unused_queue(), World(make_tenant()).ready()
    retrying(world), world.waiting(), world.started()
    world.ready(), world.ready(delay_ms=100 * HOUR_MS)
    move_back(world.ready(delay_ms=HOUR_MS).pk, hours=73)  # It is due, but no sweep has seen it.
    world.worker_session(), world.worker_session(queue_ids=json.dumps([idle.pk, world.tenant.queue_id]))
    for absent in ({"seen_at": 1}, {"draining": True}, {"connection_id": None, "disconnected_at": now()}):
        world.worker_session(**absent)

    for queue, expected in ((world.queue(), ["2", "3.0 d", "2", "1"]), (idle, ["0", "–", "1", "0"])):
        figures = dict(viewer.get(detail(queue)).context["figures"])
        assert listed(viewer, queue.pk) == expected
        assert [figures[name] for name in ("Due", "Longest wait", "Workers", "Retrying")] == expected


def test_a_count_that_stops_says_so_and_still_finds_the_oldest_task(world: World, viewer, monkeypatch):
    monkeypatch.setattr(statistics, "COUNTED_MAX", 1)
    retrying(world), retrying(world), world.ready(), world.ready()
    move_back(world.ready(handler="last").pk, hours=72)

    assert listed(viewer, world.tenant.queue_id) == ["1+", "≥ 3.0 d", "0", "1+"]
    assert dashboard_figure(viewer).value == "1+"


def test_a_queue_behind_many_overdue_tasks_is_not_called_empty(world: World, viewer, monkeypatch):
    monkeypatch.setattr(statistics, "COUNTED_MAX", 1)
    other = world.unused_queue().pk
    for queue_id, hours in ((world.tenant.queue_id, 3), (world.tenant.queue_id, 3), (other, 2)):
        move_back(world.ready(queue_id=queue_id, delay_ms=HOUR_MS).pk, hours=hours)

    assert listed(viewer, other)[0] == "0+"


def test_the_dashboard_and_a_queue_link_to_the_operators_own_retrying_tasks(world: World, viewer, client_of):
    own, _foreign = retrying(world), retrying(World(make_tenant()))
    world.ready(delay_ms=HOUR_MS)
    OperatorTenant.objects.create(user_id=viewer.user.pk, application_id=world.tenant.application_id)
    of_queue = f"{TASKS}?question=retrying&queue__queue_id__exact={world.tenant.queue_id}"
    figure, without_tasks = dashboard_figure(viewer), client_of(rights=("view_queue",))

    assert figure.value == "1"
    for address in (figure.address, of_queue):
        assert [task.pk for task in viewer.get(address).context["cl"].result_list] == [own]
    for page in (url("queue_changelist"), detail(world.queue())):
        assert escape(of_queue) in text(viewer.get(page))
        assert escape(of_queue) not in text(without_tasks.get(page))
