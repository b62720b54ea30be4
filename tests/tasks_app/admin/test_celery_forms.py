"""No form creates a Celery task that would fail for lack of a message."""

import json

import pytest

from tasks_app.models import Handler, Plan, Task
from tests.support.admin import plan_forms
from tests.support.admin.submit_form import PAGE, filled
from tests.support.sdk.celery_payloads import payload
from tests.tasks_app.admin.world import TASKS, World

MESSAGE = json.dumps(payload(hidden=False))
CALL = '{"args": [1], "kwargs": {}}'


@pytest.fixture
def failed(world: World) -> Task:
    task = world.failed(payload=MESSAGE)
    Handler.objects.update(handler="mail.send", handler_version="celery")
    return task


def test_submitting_needs_a_whole_message(world: World, operator, failed):
    for entered in ({}, {"payload": CALL, "handler_version": "celery"}, {"payload": '{"celery": {"reference": "a"}}'}):
        form = operator.post(PAGE, filled(operator, world, **entered)).context["form"]
        assert "delay()" in form.errors["handler"][0]
        assert "mail.send" not in form.suggestions
    assert Task.objects.count() == 1

    operator.post(PAGE, filled(operator, world, payload=MESSAGE))
    operator.post(PAGE, filled(operator, world, payload=CALL, handler_version="v1"))
    assert Task.objects.count() == 3


def test_a_schedule_needs_a_whole_message(world: World, administrator, failed):
    added = plan_forms.add(administrator, world, handler="mail.send")
    plan_forms.add(administrator, world, handler="mail.send", payload=MESSAGE)
    edited = plan_forms.edit(administrator, Plan.objects.get(), payload=CALL)

    for refused in (added, edited):
        assert "celery beat" in refused.context["form"].errors["handler"][0]
    assert plan_forms.active(Plan.objects.get()).task.payload == MESSAGE


def test_an_existing_schedule_without_a_message_stays_editable(world: World, administrator, monkeypatch):
    with monkeypatch.context() as unchecked:
        unchecked.setattr("tasks_app.admin.plans.plan_forms.lacks_celery_message", lambda *_: False)
        plan_forms.add(administrator, world, handler_version="celery")

    plan_forms.edit(administrator, Plan.objects.get(), cron="0 4 * * *")

    assert plan_forms.active(Plan.objects.get()).cron == "0 4 * * *"


def test_an_edited_replay_must_keep_the_message(administrator, failed):
    page = f"{TASKS}{failed.pk}/do/edit-and-replay/"
    form = plan_forms.as_rendered(administrator, page) | {"reason": "wrong file", "other_format": "on"}

    refused = administrator.post(page, form | {"payload": CALL})
    administrator.post(page, form | {"payload": MESSAGE.replace("a.pdf", "b.pdf")})

    assert "Celery task" in refused.context["form"].errors["payload"][0]
    assert "b.pdf" in Task.objects.exclude(pk=failed.pk).get().payload
