"""Every action of the operators' site, walked: rights, POST only, what was seen, the reason, the audit, one effect."""

import re
from typing import Any

import pytest
from django.contrib import admin
from django.contrib.auth.models import Group, User

from tasks_app.admin.base import OrbitModelAdmin
from tasks_app.admin.forms.actions import ReasonForm
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.operators import rights
from tasks_app.domain.operators.rights import Operator
from tasks_app.errors import FailedPrecondition, PermissionDenied, RevisionConflict
from tasks_app.models import Credential, Task
from tests.support.admin.actions import ORDERS, everything
from tests.support.in_turn import in_turn
from tests.tasks_app.admin.world import BOSS, CASES, GROUPS, World, actions, address, detail, form_of, send, task, text
from tests.tasks_app.factories import make_tenant, reconcile, rows_of
from workers_app.operators import drain_session

pytestmark = pytest.mark.slow

OUTSIDE = {"auth", "orbit_outbox"}  # Django's own users and groups; a page for projects that use Orbit


def audited(action: str) -> list[Any]:
    return rows_of("orbit_audit_entry", "action = %s AND actor_kind = 'USER'", [action])


class TestTheWalk:
    def test_every_action_has_a_case_here(self):
        """Those of operation intents are walked in tests/lifecycle_app/test_admin.py."""
        assert {name for name in actions() if not name.startswith("operationintent.")} == set(CASES)

    def test_every_page_of_the_site_is_read_only_by_its_base_class(self):
        for model, page in admin.site._registry.items():
            if model._meta.app_label in OUTSIDE:
                continue
            assert isinstance(page, OrbitModelAdmin), model
            assert not page.list_editable and not page.inlines, model
            # Those lead to a page that asks, and change nothing themselves: see `test_bulk.py`.
            of_tasks = (
                "resolve_selected",
                "replay_selected",
                "dismiss_selected",
                "run_now_selected",
                "cancel_selected",
            )
            assert (page.actions or ()) == (of_tasks if model is Task else ()), model
            for name in ("actions_list", "actions_row", "actions_detail", "actions_submit_line"):
                assert not getattr(page, name, ()), f"{model}: {name} would act by GET"
            for name in ("has_add_permission", "has_change_permission", "has_delete_permission"):
                assert getattr(type(page), name) is getattr(OrbitModelAdmin, name), model

    def test_every_right_is_a_permission_that_exists(self, database: None):
        boss = User(username="boss", is_superuser=True, is_active=True)
        assert BOSS.rights <= boss.get_all_permissions()

    def test_every_action_has_a_label_and_a_dangerous_one_asks_for_a_reason(self):
        for name, (_, action) in actions().items():
            assert str(action.title) and len(str(action.effect)) > 20, name
            assert not action.is_dangerous or issubclass(action.form, ReasonForm), name


@pytest.mark.parametrize("name", sorted(CASES))
class TestEveryVerb:
    @pytest.mark.smoke
    def test_it_is_done_once_when_the_form_is_in_order_and_names_who_did_it(self, world: World, client_of, name):
        case, (_, action) = CASES[name], actions()[name]
        target = case.make(world)
        client, page = client_of(case.groups[0]), address(name, target)
        before = everything()
        form = form_of(client, name, target)
        if "reason" in form:
            assert "reason" in client.post(page, {**form, "reason": ""}).context["form"].errors
        if action.seen(target):
            assert "because the object changed" in text(client.post(page, {**form, "seen": "other · 99"}))
        assert everything() == before

        assert client.post(page, form).status_code in (200, 302)
        entries, tasks = audited(case.audited_as), Task.objects.count()
        assert [entry.actor for entry in entries] == [client.user.username]
        assert "reason" not in form or entries[0].reason == form["reason"]

        client.post(page, form)
        assert (len(audited(case.audited_as)), Task.objects.count()) == (len(entries), tasks)

    def test_it_is_offered_to_who_may_and_refused_to_everybody_else(self, world: World, client_of, name):
        case, (_, action) = CASES[name], actions()[name]
        target = case.make(world)
        entitled = Group.objects.filter(permissions__codename=action.right.value.partition(".")[2])
        assert {group.name for group in entitled} == set(case.groups)
        assert address(name, target) in text(client_of(case.groups[0]).get(detail(target)))

        other = client_of([group for group in GROUPS if group not in case.groups][-1])
        before = everything()
        assert address(name, target) not in other.get(detail(target)).content.decode()  # some are refused the page
        assert other.post(address(name, target), case.entered).status_code == 403
        assert everything() == before


def test_an_action_needs_a_post_its_csrf_token_its_right_and_a_real_reason(
    world: World, administrator, viewer, client_of
):
    """One view serves every action."""
    target = world.ready()
    page, form = address("task.cancel", target), form_of(administrator, "task.cancel", target)
    before = everything()
    assert administrator.get(page, form).status_code == 200
    assert client_of("admin", enforce_csrf_checks=True).post(page, form).status_code == 403
    assert viewer.get(page).status_code == viewer.post(page, form).status_code == 403
    for reason in ("   ", "x" * 1001):
        assert administrator.post(page, {**form, "reason": reason}).status_code == 200
    assert everything() == before
    assert administrator.post(page, form).status_code == 302


class TestReconcile:
    def test_a_decision_on_an_older_view_is_refused_by_the_locked_row(self, world: World):
        seen = world.unknown()
        reconcile(world.tenant, seen.task_id, Decision.SUCCEEDED)
        _, action = actions()["task.reconcile"]
        with pytest.raises(Exception, match="UNKNOWN"):
            action.run(BOSS, seen, {"decision": "RETRY", "reason": "late", "result": None, "seen": action.seen(seen)})
        assert task(seen.task_id).state == "SUCCEEDED"

    def test_the_result_is_kept_digit_by_digit(self, world: World, operator):
        seen, raw = world.unknown(), '{"n": 12345678901234567890.10}'
        send(operator, "task.reconcile", seen, decision="SUCCEEDED", result=raw)
        assert task(seen.task_id).result == raw

    @in_turn("result", ['{"a": 1, "a": 2}', "{", "NaN"])
    def test_a_result_that_is_no_strict_json_is_refused(self, world: World, operator, result):
        seen = world.unknown()
        send(operator, "task.reconcile", seen, decision="SUCCEEDED", result=result)
        assert task(seen.task_id).state == "UNKNOWN"

    def test_the_evidence_is_shown_next_to_the_form(self, world: World, operator):
        page = operator.get(address("task.reconcile", world.unknown())).content.decode()
        assert "Attempts" in page and "Lost" in page and "LOST" not in page


class TestTokens:
    def test_a_token_is_shown_once_and_kept_nowhere(self, world: World, administrator):
        target = world.namespace()
        response = send(administrator, "namespace.issue-credential", target)
        token = re.search(r"orbit_[\w-]{20,}", response.content.decode())
        assert token is not None
        assert "no-store" in response["Cache-Control"]
        assert token[0] not in administrator.get(detail(target)).content.decode()
        assert token[0] not in "".join(map(repr, rows_of("django_session") + rows_of("orbit_audit_entry")))

    def test_a_page_that_is_sent_twice_leaves_no_second_token_behind(self, world: World, administrator):
        name, target = "namespace.issue-credential", world.namespace()
        form = form_of(administrator, name, target)
        administrator.post(address(name, target), form)
        before = Credential.objects.count()
        again = administrator.post(address(name, target), form).content.decode()
        assert f"already issued credential {form['key']}" in again and not re.search(r"orbit_[\w-]{20,}", again)
        assert Credential.objects.count() == before

    def test_two_rotations_at_once_are_one(self, world: World):
        target = world.credential()
        rights.rotate(BOSS, target, overlap_seconds=60)
        with pytest.raises(FailedPrecondition, match="already replaced"):
            rights.rotate(BOSS, target, overlap_seconds=60)


class TestDrain:
    def test_only_the_connection_that_was_seen_is_drained(self, world: World):
        seen = world.worker_session()

        def drain(connection_id: str | None) -> bool:
            return drain_session(BOSS, seen.namespace_id, seen.session_id, connection_id=connection_id, reason="r")

        for other in ("f" * 32, None):
            with pytest.raises(RevisionConflict):
                drain(other)
        seen.refresh_from_db()
        assert seen.drain_requested_at is None
        assert [drain(seen.connection_id), drain(seen.connection_id)] == [True, False]
        seen.refresh_from_db()
        assert seen.drain_requested_at is not None and len(audited("worker.drain")) == 1


@in_turn("order", sorted(ORDERS))
def test_the_domain_refuses_an_operator_without_the_right(database: None, order: str):
    nobody = Operator("nobody", frozenset())
    with pytest.raises(PermissionDenied, match="do not have permission"):
        ORDERS[order](nobody, World(make_tenant()))
    assert not rows_of("orbit_audit_entry", "actor = 'nobody'")


def test_a_stale_form_keeps_its_input_but_shows_what_somebody_else_changed(world: World, administrator):
    application = world.application()
    stale = form_of(administrator, "application.quotas", application) | {"max_running": 7, "max_unfinished": ""}
    send(administrator, "application.quotas", application, max_running="", max_unfinished=5000)

    form = administrator.post(address("application.quotas", application), stale).context["form"]

    assert (form["max_running"].value(), form["max_unfinished"].value()) == (7, 5000)


def test_a_stale_form_keeps_a_start_rate_together(world: World, administrator):
    application, rate = world.application(), {"starts": 100, "period": 1, "period_unit": 1000}
    send(administrator, "application.quotas", application, **rate)
    stale = form_of(administrator, "application.quotas", application) | rate | {"starts": 50}
    send(administrator, "application.quotas", application, starts=6000, period=1, period_unit=60_000)

    form = administrator.post(address("application.quotas", application), stale).context["form"]

    assert [str(form[name].value()) for name in rate] == ["50", "1", "1000"]


def test_a_stale_form_shows_the_value_that_saving_it_would_replace(world: World, administrator):
    application = world.application()
    stale = form_of(administrator, "application.quotas", application) | {"max_running": 7}
    send(administrator, "application.quotas", application, max_running=4321, max_unfinished=5000)

    page = text(administrator.post(address("application.quotas", application), stale))

    assert page.count("Somebody else changed this.") == 1 and ">4321</span>" in page
