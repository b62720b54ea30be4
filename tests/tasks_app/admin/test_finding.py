"""What an operator looks for can be reached: through one permission, the menu, or a search as they would type it."""

import re
import uuid
from typing import Any

import pytest
from django.contrib.auth.models import Group, User

from tests.support.admin.operators import tied
from tests.tasks_app.admin.world import CASES, START, TASKS, World, actions, detail, send, text, url

AUDIT_LOG = url("auditentry_changelist")
USERS = "/admin/auth/user/"


def found(client: Any, page: str, term: str) -> list[Any]:
    return list(client.get(page, {"q": term}).context["cl"].result_list)


@pytest.fixture
def superuser(client_of) -> Any:
    client = client_of()
    User.objects.filter(pk=client.user.pk).update(is_superuser=True)
    return client


@pytest.mark.parametrize(
    "name",
    [
        *("queue.pause", "handler.pause", "fairnesskey.pause", "queue.limits", "fairnesskey.limits", "queue.delete"),
        *("webhook.pause", "namespace.add-webhook", "credential.revoke", "plan.pause", "plan.edit", "task.cancel"),
        *("task.reconcile", "task.run-now", "workersession.drain", "application.quotas", "namespace.limits"),
    ],
)
def test_the_permission_for_an_action_is_enough_to_perform_it(world: World, client_of, name: str):
    page, action = actions()[name]
    client, target = client_of(rights=(action.right.value.partition(".")[2],)), CASES[name].make(world)

    assert page.action_address(target, action) in text(client.get(detail(target)))
    assert f'href="{page.address("changelist")}"' in text(client.get(START))
    assert send(client, name, target).status_code in (200, 302)
    assert client.get(AUDIT_LOG).status_code == 403


def test_the_permission_for_an_action_opens_no_other_page(world: World, client_of):
    assert client_of(rights=("pause_queue", "manage_webhooks", "read_payload")).get(TASKS).status_code == 403
    ready = world.ready(payload='"a secret"')
    assert "a secret" not in text(client_of(rights=("cancel_task",)).get(detail(ready)))


def test_groups_weekly_usage_and_histories_are_linked(superuser):
    menu = text(superuser.get(USERS)).partition('id="nav-sidebar-apps"')[2]
    assert 'href="/admin/auth/group/"' in menu and 'href="/admin/lifecycle_app/weeklyusage/"' in menu
    for page in (f"{USERS}{superuser.user.pk}/", f"/admin/auth/group/{Group.objects.first().pk}/"):
        assert f'href="{page}history/"' in text(superuser.get(f"{page}change/"))


def test_the_list_of_users_shows_roles_and_applications(world: World, superuser, client_of):
    ann, bob = tied(client_of("operator"), world).user, client_of(rights=("pause_queue",)).user

    def cells(user: User) -> list[str]:
        page = text(superuser.get(USERS, {"q": user.username}))
        return re.findall(r"field-(?:roles|applications)\b[^>]*>([^<]*)<", page)

    assert cells(ann) == ["operator", world.application().name]
    assert cells(bob) == ["Single permissions", "All applications"]
    assert cells(superuser.user) == ["Superuser", "All applications"]


@pytest.mark.each_engine
def test_the_audit_log_finds_a_fairness_key(world: World, administrator):
    send(administrator, "fairnesskey.limits", world.fairness_key("客户:4"))
    send(administrator, "fairnesskey.pause", world.fairness_key("客户:4"))
    send(administrator, "fairnesskey.pause", world.fairness_key("客户:42"))

    assert [entry.action for entry in found(administrator, AUDIT_LOG, "客户:4")] == [
        "queue.pause_key",
        "queue.change_key",
    ]
    assert detail(world.fairness_key("客户:42")) in text(administrator.get(AUDIT_LOG))


@pytest.mark.each_engine
def test_the_audit_log_finds_the_schedule_of_a_run_now(world: World, operator):
    plan = world.plan()
    send(operator, "plan.trigger", plan)

    for term in (plan.name, plan.pk):
        entry = found(operator, AUDIT_LOG, term)[0]
        assert (entry.action, entry.actor) == ("plan.triggered", operator.user.username)


@pytest.mark.parametrize(
    "spell",
    [str.upper, lambda pk: str(uuid.UUID(pk)), lambda pk: str(uuid.UUID(pk)).upper()],
    ids=["upper", "dashes", "both"],
)
def test_an_id_is_found_in_any_spelling(world: World, administrator, spell):
    failed = world.failed()
    for row in (failed, world.queue(), world.plan(), world.webhook(), world.credential(), world.worker_session()):
        assert found(administrator, detail(row).removesuffix(f"{row.pk}/change/"), spell(row.pk)) == [row]
    for name in ("auditentry", "attempt", "event", "idempotencyrecord"):
        page = url(f"{name}_changelist")
        assert found(administrator, page, spell(failed.pk)) == found(administrator, page, failed.pk) != []


def test_the_end_of_an_id_is_found_in_upper_case(world: World, operator):
    ready = world.ready()
    assert found(operator, TASKS, ready.pk[-20:].upper()) == [ready]


def test_a_key_that_looks_like_an_id_is_found_as_it_was_typed(world: World, operator):
    key = str(uuid.uuid4()).upper()
    ready = world.ready(fairness_key=key)
    assert found(operator, TASKS, key) == [ready]


def test_a_key_that_begins_with_a_uuid_is_found_in_upper_case(world: World, operator):
    celery_id = str(uuid.uuid4())
    ready = world.ready(key=f"{celery_id}:1")
    assert found(operator, TASKS, celery_id.upper()) == [ready]
