"""Every verb of the operators' site, walked: rights, POST only, what was seen, the reason, the audit, one effect."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import pytest
from django.contrib import admin
from django.contrib.auth.models import User

from tasks_app.admin.base import OrbitModelAdmin
from tasks_app.admin.verbs import ReasonForm
from tasks_app.domain.operations import bulk, operators
from tasks_app.domain.operations.operators import Operator, Right
from tasks_app.domain.tasks.reconciliation import Decision
from tasks_app.errors import FailedPrecondition, PermissionDenied, RevisionConflict
from tasks_app.ids import new_id
from tasks_app.models import BulkVerb, Credential, Task
from tests.admin.world import BOSS, CASES, GROUPS, World, address, detail, form_of, task, verbs
from tests.support.in_turn import in_turn
from tests.tasks_app.factories import make_tenant, reconcile, rows_of, snapshot
from workers_app.operators import Right as WorkersRight
from workers_app.operators import drain_session

OUTSIDE = {"auth", "orbit_outbox"}  # Django's own users and groups; a page for projects that use Orbit


def audited(action: str) -> list[Any]:
    return rows_of("orbit_audit_entry", "action = %s AND actor_kind = 'USER'", [action])


def everything() -> dict[str, list[Any]]:
    return snapshot() | {"plans": rows_of("orbit_plan"), "credentials": rows_of("orbit_credential")}


class TestTheWalk:
    def test_every_verb_has_a_case_here(self):
        """Those of operation intents are walked in tests/lifecycle_app/test_admin.py."""
        assert {name for name in verbs() if not name.startswith("operationintent.")} == set(CASES)

    def test_every_page_of_the_site_is_read_only_by_its_base_class(self):
        for model, page in admin.site._registry.items():
            if model._meta.app_label in OUTSIDE:
                continue
            assert isinstance(page, OrbitModelAdmin), model
            assert not page.list_editable and not page.inlines, model
            # Those lead to a page that asks, and change nothing themselves: see `test_bulk.py`.
            assert (page.actions or ()) == (("replay_selected", "dismiss_selected") if model is Task else ()), model
            for name in ("actions_list", "actions_row", "actions_detail", "actions_submit_line"):
                assert not getattr(page, name, ()), f"{model}: {name} would act by GET"
            for name in ("has_add_permission", "has_change_permission", "has_delete_permission"):
                assert getattr(type(page), name) is getattr(OrbitModelAdmin, name), model

    def test_every_right_is_a_permission_that_exists(self, database: None):
        boss = User(username="boss", is_superuser=True, is_active=True)
        assert {right.value for right in (*Right, *WorkersRight)} <= boss.get_all_permissions()

    def test_every_verb_has_words(self):
        for name, (_, verb) in verbs().items():
            assert str(verb.title) and len(str(verb.effect)) > 20, name

    def test_what_is_dangerous_asks_for_a_reason(self):
        for name, (_, verb) in verbs().items():
            assert not verb.is_dangerous or issubclass(verb.form, ReasonForm), name


@pytest.mark.parametrize("name", sorted(CASES))
class TestEveryVerb:
    def test_it_is_done_once_and_names_who_did_it(self, world: World, client_of, name):
        case = CASES[name]
        target = case.make(world)
        client = client_of(case.groups[0])
        said = form_of(client, name, target)

        response = client.post(address(name, target), said)
        assert response.status_code in (200, 302), response.content
        entries, tasks = audited(case.audited_as), Task.objects.count()
        assert [entry.actor for entry in entries] == [client.user.username]
        assert "reason" not in case.said or entries[0].reason == case.said["reason"]

        client.post(address(name, target), said)
        assert (len(audited(case.audited_as)), Task.objects.count()) == (len(entries), tasks)

    def test_the_button_is_shown_to_who_may_and_to_nobody_else(self, world: World, client_of, name):
        target = CASES[name].make(world)
        for group in GROUPS:
            page = client_of(group).get(detail(target))  # some are refused the whole page
            shown = page.status_code == 200 and address(name, target) in page.content.decode()
            assert shown == (group in CASES[name].groups), group

    def test_nothing_happens_unless_everything_is_in_order(self, world: World, client_of, name):
        case, (_, verb) = CASES[name], verbs()[name]
        target = case.make(world)
        admin, with_csrf = client_of("admin"), client_of("admin", enforce_csrf_checks=True)
        others = [client_of(group) for group in GROUPS if group not in case.groups]
        said = form_of(admin, name, target)
        before = everything()

        def answers(status: int, response: Any) -> None:
            assert response.status_code == status, response.content
            assert everything() == before

        answers(200, admin.get(address(name, target), case.said))
        answers(403, with_csrf.post(address(name, target), said))
        for client in others:
            answers(403, client.get(address(name, target)))
            answers(403, client.post(address(name, target), said))
        for reason in ("", "   ", "x" * 1001) if "reason" in case.said else ():
            answers(200, admin.post(address(name, target), {**said, "reason": reason}))
        if verb.seen(target):
            page = admin.post(address(name, target), {**said, "seen": "something else · 99"})
            assert "It changed while you were looking" in page.content.decode()
            answers(200, page)


class TestReconcile:
    def test_a_decision_on_an_older_view_is_refused_by_the_locked_row(self, world: World, client_of):
        seen = world.unknown()
        operator = Operator("ana", frozenset({Right.RECONCILE.value}))
        reconcile(world.tenant, seen.task_id, Decision.SUCCEEDED)
        _, verb = verbs()["task.reconcile"]
        with pytest.raises(Exception, match="UNKNOWN"):
            verb.run(operator, seen, {"decision": "RETRY", "reason": "late", "result": None, "seen": verb.seen(seen)})
        assert task(seen.task_id).state == "SUCCEEDED"

    def test_the_result_is_kept_digit_by_digit(self, world: World, client_of):
        client = client_of("operator")
        seen = world.unknown()
        said = form_of(client, "task.reconcile", seen)
        raw = '{"n": 12345678901234567890.10}'
        client.post(address("task.reconcile", seen), {**said, "decision": "SUCCEEDED", "result": raw})
        assert task(seen.task_id).result == raw

    @pytest.mark.parametrize("result", ['{"a": 1, "a": 2}', "{", "NaN"])
    def test_a_result_that_is_no_strict_json_is_refused(self, world: World, client_of, result):
        client = client_of("operator")
        seen = world.unknown()
        said = form_of(client, "task.reconcile", seen)
        client.post(address("task.reconcile", seen), {**said, "decision": "SUCCEEDED", "result": result})
        assert task(seen.task_id).state == "UNKNOWN"

    def test_the_evidence_stands_beside_the_form(self, world: World, client_of):
        page = client_of("operator").get(address("task.reconcile", world.unknown())).content.decode()
        assert "Attempts" in page and "Lost" in page and "LOST" not in page


class TestTokens:
    def test_a_token_is_shown_once_and_kept_nowhere(self, world: World, client_of):
        client = client_of("admin")
        target = world.namespace()
        name = "namespace.issue-credential"
        response = client.post(address(name, target), form_of(client, name, target))
        token = re.search(r"orbit_[\w-]{20,}", response.content.decode())
        assert token is not None
        assert "no-store" in response["Cache-Control"]
        assert token[0] not in client.get(detail(target)).content.decode()
        assert token[0] not in "".join(map(repr, rows_of("django_session") + rows_of("orbit_audit_entry")))

    def test_a_page_that_is_sent_twice_leaves_no_second_token_behind(self, world: World, client_of):
        client, name, target = client_of("admin"), "namespace.issue-credential", world.namespace()
        said = form_of(client, name, target)
        client.post(address(name, target), said)
        before = Credential.objects.count()
        again = client.post(address(name, target), said).content.decode()
        assert f"has issued credential {said['key']} already" in again and not re.search(r"orbit_[\w-]{20,}", again)
        assert Credential.objects.count() == before

    def test_two_rotations_at_once_are_one(self, world: World):
        boss = Operator("ana", frozenset({Right.MANAGE_CREDENTIALS.value}))
        target = world.credential()
        operators.rotate(boss, target, overlap_seconds=60)
        with pytest.raises(FailedPrecondition, match="taken its place"):
            operators.rotate(boss, target, overlap_seconds=60)

    def test_a_rotated_credential_is_not_rotated_again(self, world: World, client_of):
        client = client_of("admin")
        target = world.credential()
        said = form_of(client, "credential.rotate", target)
        client.post(address("credential.rotate", target), said)
        client.post(address("credential.rotate", target), said)
        assert Credential.objects.filter(rotated_to__isnull=False).count() == 1
        assert len(audited("credential.rotate")) == 1


class TestDrain:
    def test_only_the_connection_that_was_seen_is_drained(self, world: World):
        seen = world.worker_session()
        boss = Operator("ana", frozenset({WorkersRight.DRAIN.value}))

        def drain(connection_id: str | None) -> bool:
            return drain_session(boss, seen.namespace_id, seen.session_id, connection_id=connection_id, reason="r")

        for other in ("f" * 32, None):
            with pytest.raises(RevisionConflict):
                drain(other)
        seen.refresh_from_db()
        assert seen.drain_requested_at is None
        assert [drain(seen.connection_id), drain(seen.connection_id)] == [True, False]
        seen.refresh_from_db()
        assert seen.drain_requested_at is not None and len(audited("worker.drain")) == 1


def order_of(name: str) -> Callable[[Operator, World], Any]:
    """What the page of a verb has the domain do, without the checks of the page."""

    def order(who: Operator, world: World) -> Any:
        target, (_, verb) = CASES[name].make(world), verbs()[name]
        form = verb.form({"seen": verb.seen(target), "key": new_id(1), **CASES[name].said}, target=target)
        assert form.is_valid(), form.errors
        return verb.run(who, target, form.cleaned_data)

    return order


def confirm_bulk(who: Operator, world: World, verb: BulkVerb = BulkVerb.REPLAY) -> str:
    return bulk.confirm(who, verb, {world.failed().task_id: 1}, key=new_id(1), reason="r")


ORDERS = {name: order_of(name) for name in CASES} | {
    "confirm bulk replay": confirm_bulk,
    "confirm bulk dismissal": lambda who, world: confirm_bulk(who, world, BulkVerb.DISMISS),
    "run bulk": lambda who, world: bulk.run(who, confirm_bulk(BOSS, world), is_over=lambda: False),
}


@in_turn("order", sorted(ORDERS))
def test_the_domain_refuses_an_operator_without_the_right(database: None, order: str):
    nobody = Operator("nobody", frozenset())
    with pytest.raises(PermissionDenied, match="groups"):
        ORDERS[order](nobody, World(make_tenant()))
    assert not rows_of("orbit_audit_entry", "actor = 'nobody'")
