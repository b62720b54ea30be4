"""Submitting, editing, correcting and canceling single tasks in a real browser."""

import pytest

from tasks_app.contract.rulings import Report
from tasks_app.models import Step, Task
from tasks_app.rules.attempt_items import StepEvent
from tests.system.browser.conftest import overflow
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import TASKS, World, detail, task

pytestmark = pytest.mark.slow


def test_a_task_is_submitted_by_hand_and_replayed_with_an_edited_payload(world: World, log_in, picture):
    page = log_in("operator", TASKS)
    page.get_by_role("link", name="Submit task").click()
    page.fill("input[name=handler]", "mail.send")
    page.fill("textarea[name=payload]", '{"to": "ann@example.con"}')
    picture(page, "submit-task")
    page.get_by_role("button", name="Submit task").click()
    page.wait_for_selector("text=The task was submitted")
    submitted = Task.objects.get()
    f.finish(f.run_one(world.tenant, handlers=["mail.send"]), Report.FAILED)

    page.goto(detail(submitted))
    page.get_by_role("link", name="Edit and replay").click()
    page.fill("textarea[name=payload]", page.input_value("textarea[name=payload]").replace(".con", ".com"))
    page.fill("textarea[name=reason]", "The address had a typo")
    page.get_by_role("button", name="Edit and replay").click()
    page.wait_for_selector("text=The task was replayed")

    assert task(task(submitted.pk).replayed_as).payload == '{"to":"ann@example.com"}'
    assert page.faults == []


def test_a_wrong_signal_is_corrected_on_a_phone(world: World, log_in, picture):
    offer = world.started()
    f.step(offer, "charge", StepEvent.BEGUN)
    f.step(offer, "charge", result='"R-77"')
    f.signal(world.tenant, offer, "approved", '{"bye": "ann"}')
    f.finish(offer, Report.FAILED)
    page = log_in("operator", detail(task(f.id_of(offer))), width="phone")

    page.get_by_role("link", name="Correct signal").click()
    page.fill("textarea[name=payload]", page.input_value("textarea[name=payload]").replace("bye", "by"))
    page.fill("textarea[name=reason]", "The approval had a typo")
    picture(page, "correct-signal")
    assert overflow(page) == 0
    page.get_by_role("button", name="Correct signal").click()
    page.wait_for_selector("text=The task was replayed")

    inherited = Step.objects.filter(task_id=task(f.id_of(offer)).replayed_as).values_list("name", "result")
    assert dict(inherited) == {"charge": '"R-77"', "signal:approved": '{"by": "ann"}'}
    assert page.faults == []


def test_canceling_a_parent_warns_about_its_children_and_cancels_them(world: World, log_in, picture):
    parent = world.started()
    children = [f.submit_child(world.tenant, parent) for _ in range(2)]
    f.wait(parent, children=True)
    page = log_in("operator", detail(task(f.id_of(parent))))

    page.get_by_role("link", name="Cancel task").click()
    page.wait_for_selector("text=This task has 2 unfinished child tasks")
    page.get_by_label("Cancel them too").check()
    page.fill("textarea[name=reason]", "The order was withdrawn")
    picture(page, "cancel-parent")
    page.get_by_role("button", name="Cancel task").click()
    page.wait_for_selector("text=2 child tasks were canceled")

    assert [f.state(one) for one in (parent, *children)] == ["CANCELED"] * 3
    assert page.faults == []
