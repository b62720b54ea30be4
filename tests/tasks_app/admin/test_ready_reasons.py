"""Lists, the task page and the dashboard say what keeps ready tasks from starting."""

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.operators import rights
from tasks_app.domain.queries import wait_reasons
from tasks_app.domain.queries.wait_reasons import explain_ready
from tasks_app.domain.reports import attention
from tasks_app.domain.tenants import handlers, queues
from tasks_app.models import Task
from tasks_app.rules.attempt_items import Hold
from tasks_app.states import Lane
from tests.support.admin.lists import listed
from tests.support.domain.snoozes import snooze
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import START, TASKS, World, detail, task, text

pytestmark = pytest.mark.each_engine

KEY = "customer:42"
ONE_AN_HOUR = (1, 3_600_000)

# Each phrase has a function that causes it, in a tenant with one running task that has the fairness key.
CAUSES = {
    "Queue paused": lambda world, running: f.pause(world.tenant),
    "Task function paused": lambda world, running: handlers.pause(
        world.tenant.principal, "h", reason="a bug", actor=SYSTEM
    ),
    "Fairness key paused": lambda world, running: f.set_key(world.tenant, KEY, paused=True),
    "Queue on hold until": lambda world, running: snooze(running, Hold.QUEUE),
    "Fairness key on hold until": lambda world, running: snooze(running, Hold.FAIRNESS_KEY),
    "Fairness key at its concurrency limit": lambda world, running: f.change_queue(world.tenant, key_max_running=1),
    "Application at its concurrency limit": lambda world, running: f.set_quotas(world.tenant, max_running=1),
    "Queue at its concurrency limit": lambda world, running: f.change_queue(world.tenant, max_running=1),
}


def with_worker(*, capacity: int = 4, **queue) -> World:
    world = World(f.make_tenant(queue=queue or None))
    world.worker_session(session_id=world.tenant.session_id, capacity=capacity)
    return world


def blocked_tasks() -> dict[str, Task]:
    """Returns a ready task for each phrase, each in a tenant of its own."""
    blocked = {}
    for phrase, cause in CAUSES.items():
        world = with_worker()
        cause(world, world.started(fairness_key=KEY))
        blocked[phrase] = world.ready(fairness_key=KEY)
    for phrase, world, fields in (
        ("Fairness key at its start rate", with_worker(key_start_rate=ONE_AN_HOUR), {"fairness_key": KEY}),
        ("Start rate reached", with_worker(start_rate=ONE_AN_HOUR), {}),
        ("Resource key in use", with_worker(), {"resource_key": "disk"}),
        ("All worker slots busy", with_worker(capacity=1), {}),
    ):
        world.started(**fields)
        blocked[phrase] = world.ready(**fields)
    blocked["No worker can run it"] = with_worker().ready(handler="unheard-of")
    yielded = blocked["Yielded to a higher priority"] = with_worker().ready()
    f.set_columns(yielded.pk, lane=Lane.YIELDED.value, visible_at=f.now() + 3600 * f.SECOND)
    return blocked


@pytest.mark.smoke
def test_a_row_gives_the_reason_of_the_tasks_page(viewer):
    blocked, free = blocked_tasks(), with_worker().ready(fairness_key=KEY)

    rows = listed(viewer, "?state__exact=READY").result_list

    shown = {row.pk: row.waiting_for and row.waiting_for.split(" 20")[0] for row in rows}
    assert shown == {free.pk: None, **{one.pk: phrase for phrase, one in blocked.items()}}
    for task_id, waiting in explain_ready(rows).items():
        assert waiting.reason is wait_reasons.explain(task_id).reason


def test_the_reasons_need_no_query_for_each_task_queue_or_key(database):
    def queries_after_adding(tenants: int) -> int:
        for number in range(tenants):
            world = with_worker(key_max_running=1)
            world.started(fairness_key=f"key {number}", resource_key="disk")
            world.ready(fairness_key=f"key {number}"), world.ready(resource_key="disk")
        tasks = list(Task.objects.all())
        with CaptureQueriesContext(connection) as captured:
            assert len(explain_ready(tasks)) == Task.objects.filter(state="READY").count()
        return len(captured)

    few = queries_after_adding(1)
    assert queries_after_adding(3) <= few


def test_the_tabs_of_children_and_of_a_sequence_give_the_reason_too(world: World, viewer):
    parent = world.started()
    child = task(f.submit_child(world.tenant, parent, sequence_key="a"))
    f.pause(world.tenant)

    assert "Queue paused" in text(viewer.get(detail(task(f.id_of(parent))), {"tab": "children"}))
    assert "Queue paused" in text(viewer.get(detail(child), {"tab": "sequence"}))


def test_the_page_of_a_waiting_task_shows_each_hold_once_and_links_to_it(world: World, viewer, client_of):
    key = world.fairness_key(KEY)
    by_key, by_queue = world.started(fairness_key=KEY), world.started()
    snooze(by_key, Hold.FAIRNESS_KEY), snooze(by_queue, Hold.QUEUE)

    def notice(client, shown: Task) -> str:
        return text(client.get(detail(shown))).partition('id="orbit-why"')[2].partition("</div>")[0]

    for shown in (task(f.id_of(by_key)), world.ready(fairness_key=KEY)):
        why = notice(viewer, shown)
        assert why.count("holds the queue until") == why.count(f"holds the fairness key “{KEY}” until") == 1
        assert detail(key) in why and detail(world.queue()) in why
    snoozed = task(f.id_of(by_queue))
    assert "Snoozed until" in notice(viewer, snoozed) and "fairness key" not in notice(viewer, snoozed)
    assert "href" not in notice(client_of(rights=("view_task",)), snoozed)
    queues.lift_hold(world.tenant.principal, world.tenant.queue_id, actor=SYSTEM)
    assert "holds the" not in notice(viewer, snoozed)


def test_the_dashboard_lists_the_holds_of_the_operators_applications(world: World, viewer):
    key, queue = world.held_key(), world.held_queue()
    world.unused_queue(), world.fairness_key("not held", weight=2)
    other = World(f.make_tenant())
    other.held_key(), other.held_queue()
    rights.restrict_to_applications(viewer.user.pk, "v", frozenset({world.tenant.application_id}), actor=SYSTEM)

    response = viewer.get(START)

    problems = {need["name"]: need for need in response.context["problems"]}
    for name, held, shown in (("held", queue, str(queue)), ("held_keys", key, f"main / {KEY}")):
        assert (problems[name]["count"], problems[name]["names"]) == ("1", (shown,))
        assert f"Until {held.held_until:%Y-%m-%d %H:%M:%S} UTC" in text(response)
        assert [row.pk for row in viewer.get(problems[name]["address"]).context["cl"].result_list] == [held.pk]


def test_a_hold_that_has_ended_is_shown_nowhere(world: World, viewer):
    world.worker_session()
    by_key, by_queue = world.started(fairness_key=KEY), world.started()
    snooze(by_key, Hold.FAIRNESS_KEY), snooze(by_queue, Hold.QUEUE)
    world.ready(fairness_key=KEY)
    assert "on hold until" in text(viewer.get(TASKS))

    for table in ("orbit_queue", "orbit_fairness_key"):
        f.execute(f"UPDATE {table} SET held_until = %s", [f.now()])

    assert attention.held_queues().count == attention.held_keys().count == 0
    assert "on hold until" not in text(viewer.get(TASKS))
