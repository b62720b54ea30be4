"""Submitting a task by hand on the admin site."""

from datetime import timedelta

import pytest
from django.test import Client

from tasks_app.admin.task_actions import task_forms
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.operators import rights
from tasks_app.models import AuditEntry, Task
from tests.support.admin.submit_form import PAGE, filled
from tests.support.in_turn import in_turn
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import TASKS, World, detail, text, url


@pytest.mark.smoke
def test_a_form_that_is_sent_twice_submits_one_task_in_the_operators_name(world: World, operator: Client):
    form = filled(operator, world)

    first, second = operator.post(PAGE, form, follow=True), operator.post(PAGE, form, follow=True)

    made = Task.objects.get()
    assert first.redirect_chain == second.redirect_chain == [(detail(made), 302)]
    assert "is new to this namespace" in text(first) and "already submitted" in text(second)
    assert (made.state, made.payload, made.retry_mode, made.handler.handler_version) == ("READY", "null", "NEVER", "v1")
    entry = AuditEntry.objects.get(object_id=made.pk)
    assert (entry.actor_kind, entry.actor) == ("USER", operator.user.username)


def test_a_task_can_retry_on_request(world: World, operator: Client):
    page = operator.post(PAGE, filled(operator, world, retry="ON_REQUEST", max_attempts="5"), follow=True)

    made = Task.objects.get()
    assert (made.retry_mode, made.retry_on_request, made.max_attempts) == ("NEVER", True, 5)
    assert "RetryPolicy.on_request(max_attempts=5" in text(page)


def test_every_option_reaches_the_task(world: World, operator: Client):
    names = {"handler_version": "7", "payload_version": "p2", "resource_key": "客户 1", "idempotency_key": "mail-1"}
    numbers = {"priority": "3", "delay": "60", "max_attempts": "5", "attempt_timeout": "30", "expires_in": "600"}

    operator.post(PAGE, filled(operator, world, payload='{"n": 1.10}', retry="SAFE", **names, **numbers))

    made = Task.objects.get()
    assert (made.payload, made.payload_version, made.handler.handler_version) == ('{"n": 1.10}', "p2", "7")
    assert (made.priority, made.retry_mode, made.max_attempts, made.attempt_timeout_ms) == (3, "SAFE", 5, 30_000)
    assert made.available_at - made.created_at == timedelta(seconds=60)
    assert made.deadline_at - made.created_at == timedelta(seconds=600)
    assert made.resource.resource_key == "客户 1"
    assert f.rows_of("orbit_idempotency_record")[0].idempotency_key == "mail-1"


def test_the_only_known_version_is_used_and_several_need_a_choice(world: World, operator: Client):
    world.ready(handler="mail.send", handler_version="2")
    operator.post(PAGE, filled(operator, world))
    assert [one.handler.handler_version for one in Task.objects.all()] == ["2", "2"]

    world.ready(handler="mail.send", handler_version="3")
    assert "several versions: “2”, “3”" in text(operator.post(PAGE, filled(operator, world)))


@in_turn(
    ("field", "value"),
    [
        *(("queue", value) for value in ("", "😀", "f" * 32)),
        *(("handler", value) for value in ("", "a\0b", "a\u200bb", "x" * 10_000)),
        *(("payload", value) for value in ("{", "NaN", "[" * 64 + "]" * 64)),
        *(("idempotency_key", value) for value in ("a b", "😀", "x" * 10_000, "taken")),
        *(("priority", value) for value in ("10.000", "9" * 30)),
        *(("delay", value) for value in ("-1", "9" * 30)),
        ("max_attempts", "2"),
        ("expires_in", "5"),
        ("retry", "ALWAYS"),
    ],
)
def test_bad_input_is_reported_at_its_field(world: World, operator: Client, field: str, value: str):
    f.accept(world.tenant, key="taken")

    response = operator.post(PAGE, filled(operator, world, **{"delay": "5", field: value}))

    assert set(response.context["form"].errors) == {field}
    assert Task.objects.count() == 1


def test_a_full_queue_refuses_the_task_and_keeps_the_input(world: World, operator: Client):
    f.change_queue(world.tenant, max_unfinished=1)
    world.ready()

    response = operator.post(PAGE, filled(operator, world, payload="[4711]"))

    assert response.context["form"].errors and "[4711]" in text(response)
    assert Task.objects.count() == 1


def test_a_viewer_cannot_submit(world: World, operator: Client, viewer: Client):
    assert PAGE in text(operator.get(TASKS)) and PAGE not in text(viewer.get(TASKS))
    assert viewer.post(PAGE, filled(operator, world)).status_code == 403


def test_a_restricted_operator_gets_only_their_own_queues_and_handlers(world: World, operator: Client):
    other = f.make_tenant()
    f.submit(other, handler="theirs")
    world.ready(handler="ours")
    rights.restrict_to_applications(
        operator.user.pk, operator.user.username, frozenset({world.tenant.application_id}), actor=SYSTEM
    )

    response = operator.post(PAGE, filled(operator, world, queue=other.queue_id))

    assert set(response.context["form"].errors) == {"queue"}
    assert response.context["form"].suggestions == ["ours"]


def test_a_shortened_list_of_suggestions_says_so(world: World, operator: Client, administrator: Client, monkeypatch):
    monkeypatch.setattr(task_forms, "SUGGESTIONS_MAX", 1)
    world.ready(handler="a")
    world.ready(handler="b")

    assert "Only the first 1 handlers are suggested" in text(operator.get(PAGE, {"queue": "😀", "handler": "\0"}))
    assert "Only the first 1 handlers are suggested" in text(administrator.get(url("plan_create", "add")))
