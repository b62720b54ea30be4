"""A form that was opened before somebody else's decision does not undo that decision."""

import re
from typing import Any

import pytest
from django.contrib.auth.models import Group, User

from tasks_app.domain import deletion
from tasks_app.domain.audit import SYSTEM
from tasks_app.models import AuditEntry, BulkOperation, BulkVerb, FairnessKey, Queue
from tests.support.admin import bulk
from tests.support.admin.actions import everything
from tests.tasks_app.admin.world import CASES, World, address, detail, form_of, send, task, text, url
from tests.tasks_app.factories import rows_of

REFUSAL = "was not performed"
PAUSES = {
    **{kind: (f"{kind}.pause", f"{kind}.resume") for kind in ("queue", "fairnesskey", "handler", "plan", "webhook")},
    "application": ("application.pause-queues", "application.resume-queues"),
}


def assert_refused(client: Any, name: str, target: Any, form: dict[str, Any]) -> None:
    before = everything(), rows_of("orbit_audit_entry")
    response = client.post(address(name, target), form, follow=True)
    assert (everything(), rows_of("orbit_audit_entry")) == before
    assert REFUSAL in text(response)


@pytest.mark.each_engine
@pytest.mark.parametrize("kind", PAUSES)
def test_old_forms_undo_neither_a_newer_pause_nor_a_newer_resume(world: World, client_of, kind: str):
    ann, bob, (pause, resume) = client_of("admin"), client_of("admin"), PAUSES[kind]
    target = CASES[pause].make(world)
    old_pause = form_of(ann, pause, target)
    assert send(bob, pause, target).status_code == 302
    old_resume = form_of(ann, resume, target)

    assert send(bob, resume, target).status_code == 302
    assert_refused(ann, pause, target, old_pause)
    assert send(bob, pause, target).status_code == 302
    assert_refused(ann, resume, target, old_resume)

    assert send(ann, resume, target).status_code == 302


@pytest.mark.each_engine
@pytest.mark.parametrize("kind", ["handler", "fairnesskey"])
def test_a_second_pause_is_recorded_and_outlasts_an_old_resume_form(world: World, client_of, kind: str):
    ann, bob, (pause, resume) = client_of("operator"), client_of("operator"), PAUSES[kind]
    target = CASES[pause].make(world)
    second_pause = form_of(bob, pause, target) | {"reason": "a data leak"}
    send(ann, pause, target, reason="a slow partner")
    assert "a slow partner" in text(ann.get(detail(target)))
    old_resume = form_of(ann, resume, target)

    bob.post(address(pause, target), second_pause)

    entries = AuditEntry.objects.filter(action=CASES[pause].audited_as).order_by("pk")
    reasons = [(ann.user.username, "a slow partner"), (bob.user.username, "a data leak")]
    assert list(entries.values_list("actor", "reason")) == reasons
    assert "a data leak" in text(ann.get(detail(target)))
    assert_refused(ann, resume, target, old_resume)


@pytest.mark.each_engine
def test_a_decision_about_another_key_leaves_a_form_valid(world: World, operator):
    key = world.fairness_key("a%", paused=True)
    form = form_of(operator, "fairnesskey.resume", key)
    for other in ("A%", "ab", "a%c", 'a%"'):
        send(operator, "fairnesskey.pause", world.fairness_key(other))

    assert operator.post(address("fairnesskey.resume", key), form).status_code == 302


@pytest.mark.parametrize("name", ["plan.pause", "plan.delete", "plan.edit"])
def test_a_change_of_language_leaves_a_form_valid(world: World, administrator, name: str):
    plan = world.plan()
    form = form_of(administrator, name, plan)
    assert administrator.post(address(name, plan), form, headers={"accept-language": "zh-hans"}).status_code == 302


def test_run_now_does_not_submit_a_plan_that_was_edited_since(world: World, administrator):
    plan = world.plan()
    old = form_of(administrator, "plan.trigger", plan)
    assert send(administrator, "plan.edit", plan).status_code == 302
    assert_refused(administrator, "plan.trigger", plan, old)


@pytest.mark.parametrize(("name", "model"), [("queue.lift-hold", Queue), ("fairnesskey.lift-hold", FairnessKey)])
def test_an_old_form_does_not_lift_a_newer_hold(world: World, operator, name: str, model: Any):
    target = CASES[name].make(world)
    old = form_of(operator, name, target)
    model.objects.update(held_until=target.held_until.replace(year=target.held_until.year + 4))
    assert_refused(operator, name, target, old)


def test_an_old_undo_does_not_cancel_a_newer_retry(world: World, client_of):
    ann, bob, failed = client_of("operator"), client_of("operator"), world.retried()
    old = form_of(ann, "task.undo-retry", failed)
    send(bob, "task.undo-retry", failed)
    send(bob, "task.retry", failed)

    assert_refused(ann, "task.undo-retry", failed, old)
    assert task(task(failed.pk).replayed_as).state == "SCHEDULED"


def test_old_buttons_of_a_bulk_operation_undo_neither_a_newer_stop_nor_a_newer_resume(world: World, operator):
    page = url("bulk_operation", bulk.confirm(BulkVerb.REPLAY, world.failed()))

    def is_running_after(form: dict[str, str]) -> bool:
        operator.post(page, form)
        return BulkOperation.objects.filter(BulkOperation.IS_RUNNING).exists()

    old_stop = bulk.button(operator, page)
    assert not is_running_after(old_stop)
    old_resume = bulk.button(operator, page)
    assert is_running_after(old_resume)
    assert is_running_after(old_stop)
    assert not is_running_after(bulk.button(operator, page))
    assert not is_running_after(old_resume)
    assert REFUSAL in text(operator.get(page))


def test_the_key_of_a_deleted_queue_offers_no_action(world: World, administrator):
    key = world.fairness_key()
    deletion.delete_queue(world.tenant.principal, key.queue_id, actor=SYSTEM)
    page = text(administrator.get(detail(key)))
    assert "/do/" not in page and "The queue was deleted." in page


class TestAccounts:
    @pytest.fixture
    def superuser(self, client_of) -> Any:
        client = client_of()
        User.objects.filter(pk=client.user.pk).update(is_superuser=True)
        return client

    def form(self, client: Any, page: str) -> dict[str, Any]:
        response = client.get(page)
        values = {field.name: field.value() for field in response.context["adminform"].form}
        values = {name: getattr(value, "pk", value) for name, value in values.items() if value}
        hidden = dict(re.findall(r'<input type="hidden" name="(seen)" value="(\w*)"', text(response)))
        return values | hidden

    def test_an_old_form_does_not_give_a_user_their_access_back(self, superuser, client_of):
        user = client_of("admin").user
        page = f"/admin/auth/user/{user.pk}/change/"
        old = self.form(superuser, page) | {"email": "ann@example.com"}
        assert superuser.post(page, self.form(superuser, page) | {"groups": []}).status_code == 302

        refusal = superuser.post(page, old)

        assert not user.groups.exists()
        assert REFUSAL in text(refusal) and f'value="{old["seen"]}"' in text(refusal)

    def test_an_old_form_does_not_give_a_group_its_permissions_back(self, superuser):
        group = Group.objects.create(name="support")
        group.permissions.set(Group.objects.get(name="viewer").permissions.all())
        page = f"/admin/auth/group/{group.pk}/change/"
        old = self.form(superuser, page)
        group.permissions.clear()

        superuser.post(page, old)

        assert not group.permissions.exists()

    def test_a_login_leaves_the_form_of_that_user_valid(self, superuser, client_of):
        client = client_of("viewer")
        page = f"/admin/auth/user/{client.user.pk}/change/"
        form = self.form(superuser, page)
        client.force_login(client.user)
        assert superuser.post(page, form).status_code == 302
