"""Unique keys on the admin site."""

import pytest
from django.utils.html import escape

from tasks_app.domain.core.records.references import idempotency_keys, reference_of
from tasks_app.models import Plan, Task
from tests.support.admin.plan_forms import active, add, edit
from tests.support.admin.submit_form import PAGE, filled
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import TASKS, World, address, detail, send, text

KEY = "<b>报告</b>"
REMOVES_KEY = "Changing the payload removes the unique key."


def test_a_second_submit_leads_to_the_first_task(world: World, operator):
    operator.post(PAGE, filled(operator, world, unique_key=KEY))
    page = text(operator.post(PAGE, filled(operator, world, unique_key=KEY), follow=True))
    assert "No second task was created." in page and escape(KEY) in page
    assert Task.objects.get().unique_key == KEY


def test_a_debounced_task_cannot_be_unique(world: World, operator):
    entered = filled(operator, world, unique_key=KEY, debounce_key="k", debounce_wait="5")
    assert list(operator.post(PAGE, entered).context["form"].errors) == ["unique_key"]


def test_a_joined_call_finds_the_task_which_keeps_its_own_idempotency_key(world: World, viewer):
    task_id, _ = f.submit_together(world.tenant, *({"key": key, "unique_key": KEY} for key in ("first", "joined")))
    assert idempotency_keys([task_id]) == {task_id: "first"}
    for term in ("joined", reference_of("joined")):
        assert task_id in text(viewer.get(TASKS, {"q": term}, follow=True))


def test_a_refused_replay_says_why(world: World, operator):
    failed = world.failed(unique_key=KEY)
    world.ready(unique_key=KEY)
    for action in ("task.replay", "task.edit-and-replay"):
        page = text(send(operator, action, failed, payload=failed.payload))
        assert "unfinished task has the same unique key" in page
    assert Task.objects.count() == 2


def test_a_plan_keeps_its_key_and_run_now_names_the_unfinished_task(world: World, administrator):
    add(administrator, world, unique_key=KEY)
    plan = Plan.objects.get()
    edit(administrator, plan, cron="0 4 * * *")
    assert active(plan).task.unique_key == KEY
    for _ in range(2):
        send(administrator, "plan.trigger", Plan.objects.get())
    page = text(administrator.get(detail(plan)))
    assert escape(KEY) in page and f"task {Task.objects.get().pk} has the same unique key" in page


def test_a_replay_with_another_payload_neither_needs_nor_takes_the_key(world: World, operator):
    failed = world.failed(unique_key=KEY, payload="[1]")
    holder = f.submit(world.tenant, unique_key=KEY, payload="[1]")
    assert REMOVES_KEY in text(operator.get(address("task.edit-and-replay", failed)))
    send(operator, "task.edit-and-replay", failed, payload="[2]")
    replay = Task.objects.get(replayed_from=failed.pk)
    f.cancel(world.tenant, holder)
    assert (replay.payload, replay.unique_key) == ("[2]", None)
    assert f.row(f.submit(world.tenant, unique_key=KEY, payload="[1]")).payload == "[1]"


def test_a_replay_with_a_reformatted_payload_keeps_the_key(world: World, operator):
    failed = world.failed(unique_key=KEY, payload='{"a":1,"b":2}')
    send(operator, "task.edit-and-replay", failed, payload='{"b": 2, "a": 1}')
    assert Task.objects.get(replayed_from=failed.pk).unique_key == KEY


@pytest.mark.parametrize(
    ("payload", "entered", "saved"), [("[2]", KEY, None), ("[2]", "new", "new"), ("[ 1 ]", KEY, KEY)]
)
def test_a_plan_with_another_payload_loses_its_old_key(world: World, administrator, payload, entered, saved):
    add(administrator, world, unique_key=KEY, payload="[1]")
    plan = Plan.objects.get()
    edit(administrator, plan, payload=payload, unique_key=entered)
    assert active(plan).task.unique_key == saved
    assert (REMOVES_KEY in text(administrator.get(detail(plan)))) is (saved is None)
