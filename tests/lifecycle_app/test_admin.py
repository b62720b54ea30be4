"""The operators' pages of the lifecycle: what they show, and that a wrong click can do no harm."""

import dataclasses
import html
import itertools
import re
from collections.abc import Iterator
from typing import Any

import pytest
from django.apps import apps
from django.contrib.auth.models import Permission, User
from django.core.cache import cache
from django.db.models import F
from django.test import Client
from django.urls import reverse
from django.utils import translation

from lifecycle_app.admin.decisions import DECISION_ACTIONS
from lifecycle_app.admin.intents import OperationIntentAdmin
from lifecycle_app.domain import deletion, operations, storage_nodes
from lifecycle_app.domain.reconciliation import Right
from lifecycle_app.domain.upkeep import offline_storage_nodes
from lifecycle_app.evidence import Kind, with_entry
from lifecycle_app.models import OperationIntent, StorageNode
from lifecycle_app.states import DECISIONS, AckResult, Decision, IntentState
from tasks_app.admin.access import NO_TENANT
from tasks_app.admin.dashboard.index import clear_attention_cache
from tasks_app.admin.forms.actions import AdminAction
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.operators import rights
from tasks_app.errors import FailedPrecondition, NotFound, PermissionDenied
from tasks_app.models import AuditEntry
from tasks_app.outbound import CallFault, CallResult
from tests.lifecycle_app.site import GID, Site, alive, failure, progress
from tests.support.in_turn import in_turn
from tests.tasks_app.factories import make_tenant

LIST = "admin:lifecycle_app_operationintent_changelist"
LACKING = [{"reason": ""}, {"reason": "   "}, {"checked": None}, {"reason": "x" * 1001}]
_names = itertools.count(1)


@pytest.fixture(autouse=True)
def tidy(site: Site) -> Iterator[None]:
    yield
    translation.deactivate()  # a request in Chinese leaves its language to the thread


def user(*permissions: str, superuser: bool = False) -> User:
    one = User.objects.create_user(f"lifecycle-{next(_names)}", is_staff=True, is_superuser=superuser)
    one.user_permissions.set(Permission.objects.filter(codename__in=permissions))
    return one


def client_of(one: User, *, language: str = "en", **more: Any) -> Client:
    client = Client(headers={"accept-language": language}, **more)
    client.force_login(one)
    return client


@pytest.fixture
def operator(site: Site) -> User:
    return user("view_operationintent", "reconcile_operationintent")


@pytest.fixture
def client(operator: User) -> Client:
    return client_of(operator)


@pytest.fixture
def intent(site: Site) -> OperationIntent:
    return site.unknown(GID)


def decide_address(intent: OperationIntent, decision: Decision) -> str:
    return reverse("admin:lifecycle_app_operationintent_action", args=[intent.intent_id, action_of(decision).name])


def action_of(decision: Decision) -> AdminAction:
    return next(action for action in DECISION_ACTIONS if action.name == decision.value.lower().replace("_", "-"))


def detail_address(intent: OperationIntent) -> str:
    return reverse("admin:lifecycle_app_operationintent_change", args=[intent.intent_id])


def form_of(intent: OperationIntent, **more: Any) -> dict[str, Any]:
    """What the page of a decision sends; None leaves a field out."""
    form = {"seen": DECISION_ACTIONS[0].seen(intent), "key": "k", "reason": "I looked", "checked": "on", **more}
    return {name: value for name, value in form.items() if value is not None}


def text(response: Any) -> str:
    return response.content.decode()


class TestLooking:
    @pytest.mark.smoke
    def test_the_list_shows_what_waits_for_a_decision_oldest_first(self, site: Site, client: Client):
        for gid in (3, 1):
            site.unknown(gid)
        site.submitted(2)
        site.submitted(4)
        site.delete(4)
        shown = re.findall(r'class="field-gid[^>]*>.*?>(\d+)<', text(client.get(reverse(LIST))), re.S)
        assert shown == ["3", "1", "4"]
        everything = text(client.get(reverse(LIST), {"waiting": "all"}))
        assert len(re.findall(r'class="field-gid', everything)) == 4

    def test_the_menu_counts_what_waits_and_has_no_badge_where_nothing_does(self, site: Site):
        client = client_of(user(superuser=True))

        def badges() -> list[str]:
            cache.clear()
            return re.findall(
                r"<span[^>]*min-w-\[18px\][^>]*>\s*(\w*)\s*</span>", text(client.get(reverse("admin:index")))
            )

        assert badges() == []
        site.unknown(GID), site.unknown(GID + 1)
        assert set(badges()) == {"2"}

    def test_a_storage_node_that_is_away_with_unfinished_rows_needs_a_person(self, site: Site):
        """Nobody else works on its rows until somebody gives them to another one."""
        operation_id, node = site.delivered(GID, "away")
        here = site.connect("here")
        tenants = frozenset({site.tenant.application_id})
        address = reverse("admin:lifecycle_app_storagenode_changelist")

        def away() -> tuple[int, bool]:
            page = text(client_of(user(superuser=True)).get(address, {"away": "1"}))
            assert ">here<" not in page
            return offline_storage_nodes(tenants).count, ">away<" in page

        assert away() == (0, False)
        storage_nodes.disconnected(node)
        assert away() == (0, False)  # it may be restarting
        StorageNode.objects.update(disconnected_at=F("disconnected_at") - 61_000_000)
        assert away() == (1, True)
        assert offline_storage_nodes(frozenset({make_tenant().application_id})).count == 0
        site.reconcile(GID, Decision.REASSIGN)
        assert site.report(here, progress(GID, operation_id, 4)) is AckResult.APPLIED
        assert away() == (0, False)

    def test_the_list_shows_that_it_is_filtered_by_default(self, site: Site):
        site.submitted(GID)
        client = client_of(user(superuser=True))
        page = text(client.get(reverse(LIST)))
        assert 'aria-current="page">Needs attention' in page and f">{GID}<" not in page
        (address,) = re.findall(r'href="([^"]*)">All operations', page)
        page = text(client.get(reverse(LIST) + html.unescape(address)))
        assert 'aria-current="page">All operations' in page and f">{GID}<" in page

    def test_a_search_finds_an_operation_that_needs_no_attention(self, site: Site):
        site.submitted(GID)
        client = client_of(user(superuser=True))
        for term in (GID, f"gallery {GID}"):
            page = text(client.get(reverse(LIST), {"q": term}))
            assert 'aria-current="page">All operations' in page and f">{GID}<" in page

    def test_the_page_of_a_storage_node_leads_to_what_it_has_not_finished(self, site: Site):
        node = site.connect("first")
        done, _ = site.submitted(1), site.submitted(2)
        site.commands(node)
        site.report(node, progress(1, done.operation_id, 4))
        site.connect("second"), site.unknown(3)
        client = client_of(user(superuser=True))
        page = text(client.get(reverse("admin:lifecycle_app_storagenode_change", args=[node.storage_node_id])))
        (address,) = re.findall(r'href="([^"]*node=[^"]*)"', page)
        listed = text(client.get(html.unescape(address)))
        assert re.findall(r'class="field-gid[^>]*>.*?>(\d+)<', listed, re.S) == ["2"]

    def test_a_storage_node_is_not_shown_as_connected_to_a_process_that_was_killed(self, site: Site):
        gone = alive()
        site.connect("here"), site.connect("there", owner=gone)
        address = reverse("admin:lifecycle_app_storagenode_changelist")

        def connected() -> dict[str, bool]:
            page = text(client_of(user(superuser=True)).get(address))
            rows = re.findall(r"<tr.*?</tr>", page, re.S)
            return {name: "<strong>Yes<" in row for row in rows for name in ("here", "there") if f">{name}<" in row}

        assert connected() == {"here": True, "there": True}
        alive(gone, seconds_ago=60)
        assert connected() == {"here": True, "there": False}

    def test_an_intent_is_shown_with_its_evidence_and_the_decisions_that_fit(self, site: Site, client: Client):
        intent = site.unknown(GID, "error_after_effect")
        site.report(site.connect(), progress(GID, intent.operation_id, 4), revision=3)
        page = text(client.get(detail_address(intent)))
        assert "POST /submissions" in page and "503" in page
        assert "Storage node report" in page
        for decision in Decision:
            assert (decide_address(intent, decision) in page) == (decision in DECISIONS[IntentState.UNKNOWN])

    def test_the_page_says_when_older_evidence_was_dropped(self, intent: OperationIntent, client: Client):
        assert "Only the latest" not in text(client.get(detail_address(intent)))
        for at_us in range(6):
            intent.evidence = with_entry(intent.evidence, Kind.LOOKUP, at_us, {"found": False})
        OperationIntent.objects.filter(pk=intent.pk).update(evidence=intent.evidence)
        assert "Only the latest 5 upstream checks" in text(client.get(detail_address(intent)))

    def test_statuses_and_evidence_are_shown_in_the_readers_language(self, site: Site, operator: User):
        intent = site.unknown(GID, "slow:3000", upstream=dataclasses.replace(site.play.adapter, timeout_ms=1000))
        site.report(site.connect(), progress(GID, intent.operation_id, 4), revision=3)
        for language, (status, *evidence) in {
            "en": ("Submission unknown", "Reported status", "Request timed out", "Complete"),
            "zh-hans": ("提交未知", "上报的状态", "已超时", "下载完成"),
        }.items():
            client = client_of(operator, language=language)
            assert status in text(client.get(reverse(LIST)))
            page = text(client.get(detail_address(intent)))
            assert all(words in page for words in evidence)

    def test_evidence_is_text_whatever_the_upstream_or_a_node_said(self, site: Site, client: Client):
        _, node = site.delivered(GID, "<b>node</b>")
        site.report(node, failure(GID, site.delete(GID), "<script>alert(1)</script>"))
        page = text(client.get(detail_address(site.intent(GID))))
        assert "<script>alert(1)" not in page and "&lt;script&gt;" in page
        assert "<b>node</b>" not in page

    def test_every_page_of_every_model_opens(self, site: Site):
        everything = client_of(user(superuser=True))
        site.limit(5)
        operation_id, node = site.delivered(GID)
        operations.add_favorite(site.namespace_id, GID, "ana")
        site.report(node, progress(GID, operation_id, 1))
        for model in apps.get_app_config("lifecycle_app").get_models():
            name = f"admin:lifecycle_app_{model._meta.model_name}"
            assert everything.get(reverse(f"{name}_changelist")).status_code == 200
            row = model._default_manager.first()
            if row is not None:
                assert everything.get(reverse(f"{name}_change", args=[row.pk])).status_code == 200


class TestDeciding:
    @in_turn("decision", list(Decision))
    def test_a_get_changes_nothing(self, site: Site, client, decision: Decision, intent):
        before = site.everything()
        page = text(client.get(decide_address(intent, decision)))
        assert site.everything() == before
        assert ('<form method="post" novalidate' in page) == (decision in DECISIONS[IntentState.UNKNOWN])

    @in_turn(("decision", "lacking"), itertools.product([Decision.SUBMITTED, Decision.NOT_SUBMITTED], LACKING))
    def test_without_a_reason_and_a_tick_nothing_happens(self, site: Site, client, decision, lacking, intent):
        response = client.post(decide_address(intent, decision), form_of(intent, **lacking))
        assert response.status_code == 200
        assert site.state(GID) == "UNKNOWN"
        assert site.used() == 0

    def test_submitted_meters_once_however_often_the_button_is_pressed(self, site: Site, client, operator, intent):
        form = form_of(intent)
        for _ in range(3):
            client.post(decide_address(intent, Decision.SUBMITTED), form, follow=True)
        assert site.state(GID) == "SUBMITTED"
        assert site.used() == 1
        assert site.play.submits(GID) == 1
        (entry,) = site.decisions()
        assert (entry.actor_kind, entry.actor, entry.reason) == ("USER", operator.username, "I looked")

    def test_not_submitted_forgets_it_and_goes_back_to_the_list(self, site: Site, client, intent):
        form = form_of(intent)
        response = client.post(decide_address(intent, Decision.NOT_SUBMITTED), form)
        assert response.status_code == 302 and response["Location"] == reverse(LIST)
        assert not site.has_intent(GID)
        late = client.post(decide_address(intent, Decision.NOT_SUBMITTED), form, follow=True)
        assert "no longer exists" in text(late)

    def test_a_lookup_shows_what_the_upstream_said_and_warns_before_forgetting(self, site: Site, client: Client):
        intent = site.unknown(GID, "drop_after_effect")
        page = text(client.post(decide_address(intent, Decision.LOOKUP), form_of(intent, checked=None), follow=True))
        assert "The upstream service has a record of this gid." in page
        assert site.state(GID) == "UNKNOWN"
        assert "last check found this gid in" in text(client.get(decide_address(intent, Decision.NOT_SUBMITTED)))
        assert "last check found this gid in" not in text(client.get(decide_address(intent, Decision.SUBMITTED)))

    def test_before_anybody_asked_the_upstream_the_page_says_so(self, site: Site, client, intent):
        for decision in (Decision.SUBMITTED, Decision.NOT_SUBMITTED):
            assert "has not been checked yet" in text(client.get(decide_address(intent, decision)))
        assert "has not been checked" not in text(client.get(decide_address(intent, Decision.LOOKUP)))

    def test_a_lookup_that_finds_nothing_warns_before_submitted(self, site: Site, client: Client):
        intent = site.unknown(GID, "drop_before_effect")
        site.reconcile(GID, Decision.LOOKUP)
        assert "did not find this gid" in text(client.get(decide_address(intent, Decision.SUBMITTED)))
        assert "did not find this gid" not in text(client.get(decide_address(intent, Decision.NOT_SUBMITTED)))

    def test_a_lookup_that_finds_another_generation_says_so(self, site: Site, client: Client):
        """The upstream remembers the one that was deleted."""
        site.deleted(GID)
        intent = site.unknown(GID, "drop_before_effect")
        page = text(client.post(decide_address(intent, Decision.LOOKUP), form_of(intent, checked=None), follow=True))
        assert "from a different operation" in page
        for decision in (Decision.SUBMITTED, Decision.NOT_SUBMITTED):
            assert "does not show the outcome of this one" in text(client.get(decide_address(intent, decision)))

    def test_a_stale_view_is_drawn_again_with_what_changed(self, site: Site, client, intent):
        form = form_of(intent)
        site.reconcile(GID, Decision.SUBMITTED)
        page = text(client.post(decide_address(intent, Decision.NOT_SUBMITTED), form))
        assert "from “Unknown · " in page and "to “Submitted · " in page and "was not performed" in page
        assert "current state" in page
        assert site.state(GID) == "SUBMITTED"

    def test_a_later_generation_is_not_decided_by_a_view_of_an_earlier_one(self, site: Site, client: Client):
        site.deleted(GID)
        first = site.unknown(GID)
        form = form_of(first)
        site.reconcile(GID, Decision.NOT_SUBMITTED)
        second = site.unknown(GID)
        assert first.intent_id == second.intent_id
        page = text(client.post(decide_address(first, Decision.NOT_SUBMITTED), form))
        assert "was not performed" in page
        assert second.operation_id in page
        assert site.state(GID) == "UNKNOWN"
        client.post(decide_address(second, Decision.NOT_SUBMITTED), form_of(second))
        assert site.state(GID) == "DELETED"

    def test_a_row_is_given_away_once_however_often_the_form_is_sent(self, site: Site, client: Client):
        """Sent again it would go back to the node that it was taken from, and begin from nothing there."""
        address = decide_address(site.fit_for(GID, Decision.REASSIGN), Decision.REASSIGN)
        form = dict(re.findall(r'name="(seen|key)" value="([^"]+)"', text(client.get(address))))
        form |= {"reason": "it is broken", "checked": "on"}
        assert client.post(address, form).status_code == 302
        assert "Submitted · second · " in text(client.post(address, form))
        assert site.row(GID).storage_node.name == "second"

    @pytest.mark.parametrize(
        ("language", "words"), [("en", "no other storage node"), ("zh-hans", "没有其他已连接的存储节点")]
    )
    def test_what_the_domain_refuses_is_said(self, site: Site, operator: User, language: str, words: str):
        intent = site.submitted(GID)
        client = client_of(operator, language=language)
        with translation.override(language):
            form = form_of(intent)
        assert words in text(client.post(decide_address(intent, Decision.REASSIGN), form))

    @pytest.mark.parametrize(
        "answer",
        [
            {"fault": CallFault.NOT_CONNECTED},
            {"fault": CallFault.TIMED_OUT},
            {"status": 503},
            {"status": 200, "body": b"[]"},
            {"status": 200, "body": b'{"gid": 1}'},
        ],
        ids=str,
    )
    def test_a_failed_lookup_is_explained_in_chinese(self, site: Site, operator: User, intent, monkeypatch, answer):
        result = CallResult(**{"status": None, "body": b"", "fault": None, "elapsed_ms": 1} | answer)
        monkeypatch.setattr("lifecycle_app.upstream.call_once", lambda *args, **kwargs: result)
        with translation.override("zh-hans"):
            form = form_of(intent, checked=None)

        response = client_of(operator, language="zh-hans").post(decide_address(intent, Decision.LOOKUP), form)

        (error,) = response.context["form"].non_field_errors()
        assert "上游" in error and not re.search("upstream|lookup", error)

    def test_an_unknown_decision_is_not_found(self, site: Site, client, intent):
        address = decide_address(intent, Decision.LOOKUP).replace("lookup", "forget")
        assert client.get(address).status_code == 404


class TestRights:
    def test_a_user_with_only_view_permission_cannot_decide(self, site: Site, intent):
        viewer = client_of(user("view_operationintent"))
        page = text(viewer.get(detail_address(intent)))
        assert "POST /submissions" in page and "/do/" not in page
        for method in (viewer.get, viewer.post):
            assert method(decide_address(intent, Decision.NOT_SUBMITTED), form_of(intent)).status_code == 403
        assert site.state(GID) == "UNKNOWN"

    def test_a_user_without_view_permission_sees_nothing(self, site: Site, intent):
        stranger = client_of(user())
        assert stranger.get(reverse(LIST)).status_code == 403
        assert stranger.get(detail_address(intent)).status_code in (302, 403)


class TestRetryingADeletion:
    @pytest.fixture(autouse=True)
    def failed_deletion(self, site: Site) -> None:
        self.operation_id, self.node = site.delivered(GID)
        self.delete_id = site.delete(GID)
        site.commands(self.node)
        site.report(self.node, failure(GID, self.delete_id))
        self.page = detail_address(site.intent(GID))
        self.address = self.page.replace("/change/", "/do/retry-deletion/")
        self.form = {"seen": self.operation_id, "key": "k", "reason": "The disk is back"}

    def test_the_node_is_asked_again_once_and_the_retry_is_audited(self, site: Site, client: Client, operator: User):
        assert self.address in text(client.get(self.page))
        assert site.commands(self.node) == []

        first, second = (text(client.post(self.address, self.form, follow=True)) for _ in range(2))

        assert "Orbit will ask the storage node" in first and self.address not in first
        assert "no failed deletion" in second
        (command,) = site.commands(self.node)
        assert self.delete_id in repr(command) and site.shown(GID) == "DELETE_PENDING"
        entry = AuditEntry.objects.get(action="operation.retry_delete")
        assert (entry.actor, entry.reason) == (operator.username, "The disk is back")

    def test_it_needs_attention_until_it_is_retried(self, site: Site, client: Client):
        site.submitted(GID + 1), site.delete(GID + 1)
        clear_attention_cache()
        (tile,) = client.get("/admin/").context["problems"]
        assert (tile["title"], tile["count"]) == ("Failed deletions", "1")
        assert [intent.gid for intent in client.get(tile["address"]).context["cl"].result_list] == [GID]

        client.post(self.address, self.form)

        assert client.get("/admin/").context["problems"] == []

    def test_a_repeated_request_is_audited_too(self, site: Site):
        site.delete(GID), site.delete(GID)
        assert site.audited(GID).count("operation.retry_delete") == 1

    def test_the_page_requires_the_permission_and_a_reason(self, site: Site, client: Client):
        viewer = client_of(user("view_operationintent"))
        assert self.address not in text(viewer.get(self.page))
        assert viewer.post(self.address, self.form).status_code == 403
        assert "reason" in client.post(self.address, self.form | {"reason": " "}).context["form"].errors
        assert site.shown(GID) == "DELETE_FAILED"

    def test_the_domain_checks_permission_tenant_generation_and_state(self, site: Site):
        allowed = rights.Operator("ana", frozenset({Right.RECONCILE.value}), None, None)
        foreign = dataclasses.replace(allowed, application_ids=frozenset({make_tenant().application_id}))
        other_id = site.submitted(GID + 1).operation_id
        for who, gid, operation_id, error in (
            (rights.Operator("ana", frozenset(), None, None), GID, self.operation_id, PermissionDenied),
            (foreign, GID, self.operation_id, NotFound),
            (allowed, GID, other_id, FailedPrecondition),
            (allowed, GID + 1, other_id, FailedPrecondition),
        ):
            with pytest.raises(error):
                deletion.retry_as_operator(who, site.namespace_id, gid, operation_id=operation_id, reason="again")
        assert (site.shown(GID), site.state(GID + 1)) == ("DELETE_FAILED", "SUBMITTED")


class TestTenants:
    """An operator who is tied to another application (`orbit_operator tie`)."""

    @pytest.fixture(autouse=True)
    def tied_elsewhere(self, site: Site, operator: User) -> None:
        elsewhere = frozenset({make_tenant().application_id})
        rights.restrict_to_applications(operator.pk, operator.username, elsewhere, actor=SYSTEM)

    def test_its_intents_and_decisions_are_not_there(self, site: Site, client, intent):
        assert f">{GID}<" not in text(client.get(reverse(LIST), {"waiting": "all"}))
        assert client.get(detail_address(intent)).status_code == 302
        for decision in Decision:
            for method in (client.get, client.post):
                assert method(decide_address(intent, decision), form_of(intent)).status_code == 302
        assert site.state(GID) == "UNKNOWN"
        assert not site.decisions()

    @in_turn("decision", [Decision.SUBMITTED, Decision.NOT_SUBMITTED, Decision.LOOKUP])
    def test_a_page_that_omits_its_permission_check_can_do_no_harm(
        self, site: Site, client, intent, monkeypatch, decision
    ):
        monkeypatch.setattr(OperationIntentAdmin, "tenant_path", NO_TENANT)
        asked = site.play.asked()
        page = client.post(decide_address(intent, decision), form_of(intent))
        assert "no such operation" in text(page)
        assert (site.state(GID), site.play.asked()) == ("UNKNOWN", asked)
        assert not site.decisions()


@in_turn("decision", list(Decision))
def test_every_decision_is_explained_in_chinese_too(site: Site, operator: User, decision: Decision, intent):
    client = client_of(operator, language="zh-hans")
    page = text(client.get(decide_address(intent, decision)))
    action = action_of(decision)
    for words in (action.title, action.effect):
        with translation.override("en"):
            english = str(words)
        with translation.override("zh-hans"):
            chinese = str(words)
        assert chinese != english
        assert english not in page
    with translation.override("zh-hans"):
        assert str(action.title) in page


def test_a_viewer_does_not_see_what_the_upstream_sent(intent: OperationIntent):
    evidence = '[{"kind":"SUBMIT","at":"2026-01-01T00:00:00Z","status":502,"answer":"card-4111"}]'
    OperationIntent.objects.filter(pk=intent.pk).update(evidence=evidence)
    viewer = client_of(user("view_operationintent"))
    page = text(viewer.get(detail_address(intent)))
    assert "502" in page
    assert "card-4111" not in page
    assert viewer.get(reverse(LIST), {"evidence__contains": "card"}).status_code == 400
    for right in ("read_payload", "reconcile_operationintent"):
        assert "card-4111" in text(client_of(user("view_operationintent", right)).get(detail_address(intent)))
