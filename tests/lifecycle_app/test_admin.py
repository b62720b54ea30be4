"""The operators' pages of the lifecycle: what they show, and that a wrong click can do no harm."""

from __future__ import annotations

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
from django.db import connection
from django.test import Client
from django.urls import reverse
from django.utils import translation

from lifecycle_app.admin.decisions import DECISION_VERBS
from lifecycle_app.admin.intents import OperationIntentAdmin
from lifecycle_app.domain import operations, storage_nodes
from lifecycle_app.domain.upkeep import away_storage_nodes
from lifecycle_app.models import OperationIntent
from lifecycle_app.states import DECISIONS, AckResult, Decision, IntentState
from tasks_app.admin.tenants import NOBODYS
from tasks_app.admin.verbs import Verb
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.operations import operators
from tests.lifecycle_app.site import Site, alive, new_owner, progress, rows_of
from tests.tasks_app.factories import make_tenant

GID = 7
LIST = "admin:lifecycle_app_operationintent_changelist"
_names = itertools.count(1)


@pytest.fixture(autouse=True)
def configured(site: Site, settings: Any) -> Iterator[None]:
    settings.ORBIT = dataclasses.replace(settings.ORBIT, upstream_url=site.play.adapter.url)
    yield
    translation.deactivate()  # a request in Chinese leaves its language to the thread
    User.objects.filter(username__startswith="lifecycle-").delete()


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


def decide_address(intent: OperationIntent, decision: Decision) -> str:
    return reverse("admin:lifecycle_app_operationintent_verb", args=[intent.intent_id, verb_of(decision).name])


def verb_of(decision: Decision) -> Verb:
    return next(verb for verb in DECISION_VERBS if verb.name == decision.value.lower().replace("_", "-"))


def detail_address(intent: OperationIntent) -> str:
    return reverse("admin:lifecycle_app_operationintent_change", args=[intent.intent_id])


def said(intent: OperationIntent, **more: Any) -> dict[str, Any]:
    return {"seen": DECISION_VERBS[0].seen(intent), "key": "k", "reason": "I looked", "checked": "on", **more}


def text(response: Any) -> str:
    return response.content.decode()


class TestLooking:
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
        intent = site.submitted(GID)
        node = site.connect("away")
        site.told(node)
        here = site.connect("here")
        tenants = frozenset({site.tenant.application_id})
        address = reverse("admin:lifecycle_app_storagenode_changelist")

        def away() -> tuple[int, bool]:
            page = text(client_of(user(superuser=True)).get(address, {"away": "1"}))
            assert ">here<" not in page
            return away_storage_nodes(tenants).count, ">away<" in page

        assert away() == (0, False)
        storage_nodes.disconnected(node)
        assert away() == (0, False)  # it may be restarting
        with connection.cursor() as cursor:
            cursor.execute("UPDATE orbit_storage_node SET disconnected_at = disconnected_at - 61000000")
        assert away() == (1, True)
        assert away_storage_nodes(frozenset({make_tenant().application_id})).count == 0
        site.reconcile(GID, Decision.REASSIGN)
        assert site.report(here, progress(GID, intent.operation_id, 4)) is AckResult.APPLIED
        assert away() == (0, False)

    def test_the_page_of_a_storage_node_leads_to_what_it_has_not_finished(self, site: Site):
        node = site.connect("first")
        done, _ = site.submitted(1), site.submitted(2)
        site.told(node)
        site.report(node, progress(1, done.operation_id, 4))
        site.connect("second"), site.unknown(3)
        client = client_of(user(superuser=True))
        page = text(client.get(reverse("admin:lifecycle_app_storagenode_change", args=[node.storage_node_id])))
        (address,) = re.findall(r'href="([^"]*node=[^"]*)"', page)
        listed = text(client.get(html.unescape(address)))
        assert re.findall(r'class="field-gid[^>]*>.*?>(\d+)<', listed, re.S) == ["2"]

    def test_a_storage_node_is_not_shown_as_connected_to_a_process_that_was_killed(self, site: Site):
        gone = alive(new_owner())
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
        assert "a storage node reported" in page
        for decision in Decision:
            assert (decide_address(intent, decision) in page) == (decision in DECISIONS[IntentState.UNKNOWN])

    @pytest.mark.parametrize(("language", "word"), [("en", "Submission unknown"), ("zh-hans", "提交未知")])
    def test_statuses_are_shown_in_the_readers_language(self, site: Site, operator: User, language, word):
        site.unknown(GID)
        assert word in text(client_of(operator, language=language).get(reverse(LIST)))

    @pytest.mark.parametrize(("language", "words"), [("en", "Reported status"), ("zh-hans", "上报的状态")])
    def test_evidence_is_told_in_the_readers_language(self, site: Site, operator: User, language, words):
        intent = site.unknown(GID, "slow:1500")
        site.report(site.connect(), progress(GID, intent.operation_id, 4), revision=3)
        page = text(client_of(operator, language=language).get(detail_address(intent)))
        assert words in page
        assert {"en": "the time was over", "zh-hans": "已超时"}[language] in page
        assert {"en": "Complete", "zh-hans": "下载完成"}[language] in page

    def test_evidence_is_text_whatever_the_upstream_or_a_node_said(self, site: Site, client: Client):
        intent = site.submitted(GID)
        node = site.connect("<b>node</b>")
        site.told(node)
        from tests.lifecycle_app.site import failure

        site.report(node, failure(GID, site.delete(GID).delete_operation_id, "<script>alert(1)</script>"))
        page = text(client.get(detail_address(intent)))
        assert "<script>alert(1)" not in page and "&lt;script&gt;" in page
        assert "<b>node</b>" not in page

    def test_every_page_of_every_model_opens(self, site: Site):
        everything = client_of(user(superuser=True))
        site.limit(5)
        intent = site.submitted(GID)
        operations.add_favorite(site.namespace_id, GID, "ana")
        node = site.connect()
        site.told(node)
        site.report(node, progress(GID, intent.operation_id, 1))
        for model in apps.get_app_config("lifecycle_app").get_models():
            name = f"admin:lifecycle_app_{model._meta.model_name}"
            assert everything.get(reverse(f"{name}_changelist")).status_code == 200
            row = model._default_manager.first()
            if row is not None:
                assert everything.get(reverse(f"{name}_change", args=[row.pk])).status_code == 200


class TestDeciding:
    @pytest.mark.parametrize("decision", list(Decision))
    def test_a_get_changes_nothing(self, site: Site, client: Client, decision: Decision):
        intent = site.unknown(GID)
        before = rows_of("orbit_operation_intent"), rows_of("orbit_lifecycle_task"), site.play.asked()
        page = text(client.get(decide_address(intent, decision)))
        assert (rows_of("orbit_operation_intent"), rows_of("orbit_lifecycle_task"), site.play.asked()) == before
        assert ('<form method="post" novalidate' in page) == (decision in DECISIONS[IntentState.UNKNOWN])

    @pytest.mark.parametrize("lacking", [{"reason": ""}, {"reason": "   "}, {"checked": ""}, {"reason": "x" * 1001}])
    @pytest.mark.parametrize("decision", [Decision.SUBMITTED, Decision.NOT_SUBMITTED])
    def test_without_a_reason_and_a_tick_nothing_happens(self, site: Site, client: Client, decision, lacking):
        intent = site.unknown(GID)
        sent = {key: value for key, value in said(intent, **lacking).items() if value != "" or key != "checked"}
        response = client.post(decide_address(intent, decision), sent)
        assert response.status_code == 200
        assert site.state(GID) == "UNKNOWN"
        assert site.used() == 0

    def test_submitted_meters_once_however_often_the_button_is_pressed(
        self, site: Site, client: Client, operator: User
    ):
        intent = site.unknown(GID)
        form = said(intent)
        for _ in range(3):
            client.post(decide_address(intent, Decision.SUBMITTED), form, follow=True)
        assert site.state(GID) == "SUBMITTED"
        assert site.used() == 1
        assert site.play.submits(GID) == 1
        (entry,) = rows_of("orbit_audit_entry", "action = 'operation.reconcile'")
        assert (entry.actor_kind, entry.actor, entry.reason) == ("USER", operator.username, "I looked")

    def test_not_submitted_forgets_it_and_goes_back_to_the_list(self, site: Site, client: Client):
        intent = site.unknown(GID)
        form = said(intent)
        response = client.post(decide_address(intent, Decision.NOT_SUBMITTED), form)
        assert response.status_code == 302 and response["Location"] == reverse(LIST)
        assert not site.has_intent(GID)
        late = client.post(decide_address(intent, Decision.NOT_SUBMITTED), form, follow=True)
        assert "not there any more" in text(late)

    def test_a_look_up_shows_what_the_upstream_said_and_warns_before_forgetting(self, site: Site, client: Client):
        intent = site.unknown(GID, "drop_after_effect")
        sent = {key: value for key, value in said(intent).items() if key != "checked"}
        page = text(client.post(decide_address(intent, Decision.LOOKUP), sent, follow=True))
        assert "The upstream knows this gid." in page
        assert site.state(GID) == "UNKNOWN"
        assert "it does know this gid" in text(client.get(decide_address(intent, Decision.NOT_SUBMITTED)))
        assert "it does know this gid" not in text(client.get(decide_address(intent, Decision.SUBMITTED)))

    def test_before_anybody_asked_the_upstream_the_page_says_so(self, site: Site, client: Client):
        intent = site.unknown(GID)
        for decision in (Decision.SUBMITTED, Decision.NOT_SUBMITTED):
            assert "Nobody has asked the upstream yet" in text(client.get(decide_address(intent, decision)))
        assert "Nobody has asked" not in text(client.get(decide_address(intent, Decision.LOOKUP)))

    def test_a_look_up_that_finds_nothing_warns_before_submitted(self, site: Site, client: Client):
        intent = site.unknown(GID, "drop_before_effect")
        site.reconcile(GID, Decision.LOOKUP)
        assert "does not know this gid" in text(client.get(decide_address(intent, Decision.SUBMITTED)))
        assert "does not know this gid" not in text(client.get(decide_address(intent, Decision.NOT_SUBMITTED)))

    def test_a_look_up_that_finds_another_generation_says_so(self, site: Site, client: Client):
        """The upstream remembers the one that was deleted."""
        site.deleted(GID)
        intent = site.unknown(GID, "drop_before_effect")
        sent = {key: value for key, value in said(intent).items() if key != "checked"}
        page = text(client.post(decide_address(intent, Decision.LOOKUP), sent, follow=True))
        assert "from another generation" in page
        for decision in (Decision.SUBMITTED, Decision.NOT_SUBMITTED):
            assert "about this one it has said nothing" in text(client.get(decide_address(intent, decision)))

    def test_a_stale_view_is_drawn_again_with_what_changed(self, site: Site, client: Client):
        intent = site.unknown(GID)
        form = said(intent)
        site.reconcile(GID, Decision.SUBMITTED)
        page = text(client.post(decide_address(intent, Decision.NOT_SUBMITTED), form))
        assert "it was “Unknown · " in page and "and is “Submitted · " in page and "Nothing was done." in page
        assert "does not fit the state" in page
        assert site.state(GID) == "SUBMITTED"

    def test_a_later_generation_is_not_decided_by_a_view_of_an_earlier_one(self, site: Site, client: Client):
        site.deleted(GID)
        first = site.unknown(GID)
        form = said(first)
        site.reconcile(GID, Decision.NOT_SUBMITTED)
        second = site.unknown(GID)
        assert first.intent_id == second.intent_id
        page = text(client.post(decide_address(first, Decision.NOT_SUBMITTED), form))
        assert "Nothing was done" in page
        assert second.operation_id in page
        assert site.state(GID) == "UNKNOWN"
        client.post(decide_address(second, Decision.NOT_SUBMITTED), said(second))
        assert site.state(GID) == "DELETED"

    def test_a_row_is_given_away_once_however_often_the_form_is_sent(self, site: Site, client: Client):
        """Sent again it would go back to the node that it was taken from, and begin from nothing there."""
        intent = site.submitted(GID)
        site.told(site.connect("first"))
        second = site.connect("second")
        address = decide_address(intent, Decision.REASSIGN)
        form = dict(re.findall(r'name="(seen|key)" value="([^"]+)"', text(client.get(address))))
        form |= {"reason": "it is broken", "checked": "on"}
        assert client.post(address, form).status_code == 302
        assert "Submitted · second · " in text(client.post(address, form))
        row = site.row(GID)
        assert row is not None and row.storage_node_id == second.storage_node_id

    @pytest.mark.parametrize(
        ("language", "words"), [("en", "no other storage node"), ("zh-hans", "没有其他已连接的存储节点")]
    )
    def test_what_the_domain_refuses_is_said(self, site: Site, operator: User, language: str, words: str):
        intent = site.submitted(GID)
        client = client_of(operator, language=language)
        with translation.override(language):
            form = said(intent)
        assert words in text(client.post(decide_address(intent, Decision.REASSIGN), form))

    def test_an_unknown_decision_is_not_found(self, site: Site, client: Client):
        intent = site.unknown(GID)
        address = decide_address(intent, Decision.LOOKUP).replace("lookup", "forget")
        assert client.get(address).status_code == 404


class TestRights:
    def test_who_may_only_look_decides_nothing(self, site: Site):
        intent = site.unknown(GID)
        viewer = client_of(user("view_operationintent"))
        page = text(viewer.get(detail_address(intent)))
        assert "POST /submissions" in page and "/do/" not in page
        for method in (viewer.get, viewer.post):
            assert method(decide_address(intent, Decision.NOT_SUBMITTED), said(intent)).status_code == 403
        assert site.state(GID) == "UNKNOWN"

    def test_who_may_not_look_sees_nothing(self, site: Site):
        intent = site.unknown(GID)
        stranger = client_of(user())
        assert stranger.get(reverse(LIST)).status_code == 403
        assert stranger.get(detail_address(intent)).status_code in (302, 403)


class TestTenants:
    """An operator who is tied to another application (`orbit_operator tie`)."""

    @pytest.fixture(autouse=True)
    def tied_elsewhere(self, site: Site, operator: User) -> None:
        elsewhere = frozenset({make_tenant().application_id})
        operators.tie(operator.pk, operator.username, elsewhere, actor=SYSTEM)

    def test_its_intents_and_decisions_are_not_there(self, site: Site, client: Client):
        intent = site.unknown(GID)
        assert f">{GID}<" not in text(client.get(reverse(LIST), {"waiting": "all"}))
        assert client.get(detail_address(intent)).status_code == 302
        for decision in Decision:
            for method in (client.get, client.post):
                assert method(decide_address(intent, decision), said(intent)).status_code == 302
        assert site.state(GID) == "UNKNOWN"
        assert "operation.reconcile" not in site.audited(GID)

    @pytest.mark.parametrize("decision", [Decision.SUBMITTED, Decision.NOT_SUBMITTED, Decision.LOOKUP])
    def test_a_page_that_forgot_to_look_can_do_no_harm(self, site: Site, client: Client, monkeypatch, decision):
        monkeypatch.setattr(OperationIntentAdmin, "tenant_path", NOBODYS)
        intent, asked = site.unknown(GID), site.play.asked()
        page = client.post(decide_address(intent, decision), said(intent))
        assert "no such operation" in text(page)
        assert (site.state(GID), site.play.asked()) == ("UNKNOWN", asked)
        assert "operation.reconcile" not in site.audited(GID)


@pytest.mark.parametrize("decision", list(Decision))
def test_every_decision_is_explained_in_chinese_too(site: Site, operator: User, decision: Decision):
    intent = site.unknown(GID)
    client = client_of(operator, language="zh-hans")
    page = text(client.get(decide_address(intent, decision)))
    verb = verb_of(decision)
    for words in (verb.title, verb.effect):
        with translation.override("en"):
            english = str(words)
        with translation.override("zh-hans"):
            chinese = str(words)
        assert chinese != english
        assert english not in page
    with translation.override("zh-hans"):
        assert str(verb.title) in page
