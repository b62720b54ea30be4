"""What the pages of the operators' site show, and to whom."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest
from django.apps import apps
from django.contrib.auth.models import User
from django.core.cache import cache
from django.db import connection
from django.template.response import TemplateResponse
from django.test import Client
from django.test.utils import CaptureQueriesContext
from django.urls import reverse

from orbit_project.configuration import FOREIGN_NAMES, VARIABLES
from tasks_app import tallies
from tasks_app.admin import json_viewer, start_page, time_line
from tasks_app.admin.overview import trend
from tasks_app.attempt_items import StepEvent
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.operations import throughput
from tasks_app.domain.operations.checks import record_run
from tasks_app.domain.operations.throughput import Figures
from tasks_app.domain.plans.firing import fire_due
from tasks_app.domain.tasks.reconciliation import Decision
from tasks_app.instants import to_datetime
from tasks_app.models import (
    Attempt,
    Child,
    Credential,
    Observation,
    OperatorTenant,
    ResourceKey,
    Step,
    TaskLog,
    Throughput,
    Wait,
    Webhook,
)
from tasks_app.transactions import unit
from tests.admin.world import World, detail, form_of, pages, task
from tests.tasks_app.factories import (
    SAFE_AT_ONCE,
    change_queue,
    due,
    make_queue,
    make_tenant,
    now,
    reconcile,
    rows_of,
    run_one,
    set_columns,
    snapshot,
    step,
    submit,
    submit_child,
)
from tests.tasks_app.test_plans import come_due, make, tasks_of
from workers_app.models import WorkerSession

PAYLOAD = '{"amount": 12345678901234567890.10, "text": "a\\u0000b<script>"}'


def text(response: Any) -> str:
    assert response.status_code == 200, response.content
    return response.content.decode()


def test_the_address_of_a_node_leads_to_the_site():
    response = Client().get("/")
    assert (response.status_code, response["Location"]) == (302, "/admin/")


@pytest.fixture
def undrawn(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lists read their rows, and nothing is drawn of them: that is what takes the time."""
    rows = property(lambda response: str([*response.context_data["cl"].result_list]))
    monkeypatch.setattr(TemplateResponse, "rendered_content", rows)


class TestEveryPage:
    def test_every_list_and_every_row_opens(self, world: World, client_of):
        """In Chinese; the other tests open enough of them in English."""
        world.unknown(), world.failed(), world.plan(), world.credential(), world.ready(resource_key="k")
        client = client_of("admin", language="zh-hans")
        for page in pages():
            meta = page.model._meta
            text(client.get(reverse(f"admin:{meta.app_label}_{meta.model_name}_changelist")))
            row = page.model._default_manager.first()
            if row is not None:
                text(client.get(detail(row)))

    def test_whatever_is_typed_into_a_search_or_an_address_is_no_fault(self, world: World, client_of, undrawn: None):
        """Ids are kept as ASCII, which MariaDB does not compare with anything else."""
        client = client_of("admin")
        for page in pages():
            meta = page.model._meta
            name = f"admin:{meta.app_label}_{meta.model_name}"
            for query in ("q=订单 é", "_after=é", "_before=订单", "queue__queue_id__exact=é", "attention=é", "state=é"):
                assert client.get(f"{reverse(f'{name}_changelist')}?{query}").status_code in (200, 302), (name, query)
            assert client.get(reverse(f"{name}_change", args=["订单"])).status_code == 302, name

    def test_lists_count_nothing(self, world: World, client_of, django_assert_max_num_queries):
        world.failed()
        client = client_of("viewer")
        for name in ("task", "attempt", "event", "auditentry", "idempotencyrecord"):
            with CaptureQueriesContext(connection) as captured:
                text(client.get(reverse(f"admin:tasks_app_{name}_changelist")))
            counting = [q["sql"] for q in captured if "COUNT(" in q["sql"].upper() and "LIMIT" not in q["sql"].upper()]
            assert not [sql for sql in counting if f"orbit_{name}" in sql], name

    def test_no_form_changes_a_row(self, world: World, client_of, undrawn: None):
        seen = world.failed()
        client = client_of("admin")
        before = snapshot()
        for page in pages():
            meta = page.model._meta
            name = f"admin:{meta.app_label}_{meta.model_name}"
            row = page.model._default_manager.first()
            assert client.post(reverse(f"{name}_add"), {}).status_code == 403
            if row is not None and meta.model_name != "operationintent":
                assert client.post(reverse(f"{name}_change", args=[row.pk]), {"state": "READY"}).status_code == 403
                assert client.post(reverse(f"{name}_delete", args=[row.pk]), {"post": "yes"}).status_code == 403
            client.post(reverse(f"{name}_changelist"), {"action": "delete_selected", "_selected_action": [seen.pk]})
        assert snapshot() == before

    def test_nothing_is_loaded_from_outside_and_no_script_is_inline(self, world: World, client_of):
        client = client_of("admin")
        for address in (reverse("admin:index"), detail(world.failed()), reverse("admin:tasks_app_dead_letters")):
            response = client.get(address)
            page = text(response)
            assert not re.findall(r'(?:src|href)="(?:https?:)?//', page)
            policy = response["Content-Security-Policy"]
            assert "script-src 'self' 'unsafe-eval'" in policy and "'unsafe-inline'" not in policy.split("style-src")[0]
            own = page.split("<main")[-1] if "<main" in page else page
            assert not re.findall(r"\son\w+=", own)

    def test_strangers_get_the_login_page_alone(self, world: World):
        for address in (
            reverse("admin:index"), reverse("admin:tasks_app_dead_letters"), reverse("admin:tasks_app_queue_backlog"),
            reverse("admin:tasks_app_auditentry_export", args=["csv"]), detail(world.ready()),
        ):  # fmt: skip
            response = Client().get(address)
            assert response.status_code == 302 and "/login/" in response["Location"]


def a_minute_ago() -> None:
    """What was stored of the present minute is in a full one."""
    unit(lambda tx: tx.execute("UPDATE orbit_throughput SET began_at = began_at - %s", [tallies.MINUTE_US]))


class TestOverview:
    def page(self, client: Client, query: str = "") -> tuple[str, dict[str, Any]]:
        response = client.get(reverse("admin:index") + query)
        return text(response), response.context["overview"]

    def test_the_first_page_says_how_it_goes_and_leads_to_whose_it_is(self, world: World, client_of):
        tallies.taken()
        client = client_of("viewer")
        assert "No task came" in self.page(client)[0]
        world.failed(), world.ready()
        throughput.store()
        a_minute_ago()
        address = "?period=hour"
        for expected in (world.application().name, "main", "h"):
            page, found = self.page(client, address)
            (line,) = found["lines"]
            assert line["name"] == expected and f">{expected}</a>" in page
            assert [now for _title, now, _before in line["cells"]][:4] == ["0.03", "0.02", "0", "0.02"]
            address = line["address"]
        assert "/task/" in address
        for period in ("day", "week"):
            self.page(client, f"?period={period}&by=nonsense")

    def test_who_is_tied_to_a_tenant_sees_the_work_of_no_other(self, world: World, client_of):
        tallies.taken()
        World(make_tenant(application="other")).ready()
        throughput.store()
        a_minute_ago()
        client = client_of("viewer")
        assert [line["name"] for line in self.page(client)[1]["lines"]] == ["other"]
        OperatorTenant.objects.create(user_id=client.user.pk, application_id=world.tenant.application_id)
        assert self.page(client)[1]["lines"] == []
        OperatorTenant.objects.all().delete()


def figures(accepted: int, started: int, failed: int, *, slow: int = 0) -> Figures:
    """Of half an hour; `slow` of the started tasks had waited for hours."""
    classes = [started - slow, *[0] * (len(tallies.WAITS_UP_TO_MS) - 1), slow]
    return Figures(30.0, (accepted, started, started - failed, failed, 0, *classes))


@pytest.mark.parametrize(
    ("now_", "before", "words"),
    [
        (figures(100, 100, 40), figures(100, 100, 10), "No, it gets worse"),
        (figures(100, 100, 10), figures(100, 100, 40), "Yes"),
        (figures(100, 100, 13), figures(100, 100, 10), "About the same"),
        (figures(1, 1, 1), figures(0, 0, 0), "No, it gets worse"),
        (figures(100, 100, 0, slow=50), figures(100, 100, 0), "No, it gets worse"),
        (figures(100, 100, 0), figures(100, 100, 0, slow=50), "Yes"),
        (figures(100, 0, 0), figures(100, 100, 0, slow=50), "No, it gets worse"),  # nobody starts anything
    ],
)
def test_the_start_page_says_whether_it_gets_better(now_: Figures, before: Figures, words: str):
    assert trend(now_, before)["words"] == words


def test_an_outcome_that_became_unknown_just_now_makes_it_worse(world: World, client_of):
    world.unknown()
    found = client_of("viewer").get(reverse("admin:index")).context["trend"]
    assert found["words"] == "No, it gets worse"
    assert "Outcomes that became unknown: 1, before: 0." in found["figures"]
    assert "–" not in " ".join(found["figures"]), "a figure that nobody has is left out"


class TestStartPage:
    def tiles(self, client: Client) -> dict[str, str]:
        cache.clear()
        return {tile["name"]: tile["count"] for tile in client.get(reverse("admin:index")).context["needs"]}

    def test_it_says_what_needs_a_person_and_links_to_it(self, world: World, client_of):
        client = client_of("viewer")
        assert set(self.tiles(client).values()) == {"0"}
        assert "Nothing needs a person." in text(client.get(reverse("admin:index")))
        world.unknown(), world.failed(), world.failed(), world.paused_queue()
        change_queue(world.tenant, max_unfinished=1)
        found = self.tiles(client)
        assert (found["unknown"], found["dead"], found["paused"], found["full"]) == ("1", "2", "1", "1")
        needs = client.get(reverse("admin:index")).context["needs"]
        for need in needs:
            text(client.get(need["address"]))
        unknown = next(need for need in needs if need["name"] == "unknown")
        assert unknown["newest_at"] == unknown["oldest_at"] is not None
        page = text(client.get(reverse("admin:index")))
        assert "Since when?" in page and "the newest for" in page
        trouble = client.get(reverse("admin:index")).context["trouble"]
        assert trouble["whose"] == [world.application().name]
        assert (trouble["oldest"]["name"], trouble["latest"]["name"]) == ("unknown", "paused")

    def test_a_starving_priority_is_seen(self, world: World, client_of):
        seen = world.ready()
        client = client_of("viewer")
        assert self.tiles(client)["starving"] == "0"
        due(seen.task_id, seconds_ago=700)
        assert self.tiles(client)["starving"] == "1"
        assert "starving" in text(client.get(reverse("admin:tasks_app_queue_backlog")))

    def test_what_is_late_is_seen_and_listed(self, world: World, client_of):
        seen = world.ready()
        set_columns(seen.task_id, deadline_at=now() - 60_000_000)
        client = client_of("viewer")
        assert self.tiles(client)["late"] == "1"
        (late,) = [one for one in client.get(reverse("admin:index")).context["needs"] if one["name"] == "late"]
        assert seen.task_id in text(client.get(late["address"]))

    def test_work_that_nobody_can_run_is_seen(self, world: World, client_of):
        make_session(world, seen_at=now())  # it knows the handler `h`
        client = client_of("viewer")
        world.ready()
        assert self.tiles(client)["stranded"] == "0"
        world.ready(handler="unheard-of")
        assert self.tiles(client)["stranded"] == "1"
        assert "unheard-of" in text(client.get(reverse("admin:index")))

    def test_badges_are_right_after_a_decision(self, world: World, client_of):
        seen = world.failed_safely()
        client = client_of("operator")
        page = client.get(detail(seen))
        assert start_page.dead_badge(page.wsgi_request) == "1"
        (address,) = re.findall(r'action="([^"]*/do/retry/)"', text(page))
        client.post(address, form_of(client, "task.retry", seen))
        assert start_page.dead_badge(page.wsgi_request) == ""

    def test_a_silent_worker_is_seen(self, world: World, client_of):
        session = make_session(world)
        client = client_of("viewer")
        WorkerSession.objects.update(seen_at=1)
        assert self.tiles(client)["workers"] == "1"
        assert "silent for" in text(client.get(detail(session)))

    def test_a_worker_that_loses_its_leases_is_seen(self, world: World, client_of):
        steady = make_session(world)
        losing = make_session(world, session_id=world.tenant.session_id, worker_name="w2", connection_id="c" * 32)
        world.unknown(), world.unknown(), world.failed()
        client = client_of("viewer")
        with CaptureQueriesContext(connection) as captured:
            rows = client.get(reverse("admin:workers_app_workersession_changelist")).context["cl"].result_list
        assert {row.worker_name: row.leases_lost for row in rows} == {"w1": 0, "w2": 2}
        assert len([query for query in captured if "orbit_attempt" in query["sql"]]) == 1
        for session, words in ((steady, "0, of the newest"), (losing, "2, of the newest")):
            assert words in text(client.get(detail(session)))

    def test_the_oldest_is_what_needs_somebody_for_longest_not_what_was_accepted_first(self, world: World):
        first, second = world.failed(), world.failed()
        long_ago = now() - 60_000_000
        set_columns(second.task_id, updated_at=long_ago)
        assert first.task_id < second.task_id
        assert start_page.attention.tasks_needing("DEAD").oldest_at == long_ago

    def test_a_tile_says_whom_it_hurts(self, world: World, client_of):
        world.unknown()
        (tile,) = (one for one in client_of("viewer").get("/admin/").context["needs"] if one["name"] == "unknown")
        assert tile["names"] == (world.application().name,)

    def test_who_would_be_cut_off_is_said_before_a_credential_is_revoked(self, world: World, client_of):
        session = make_session(world)
        target = Credential.objects.get(credential_id=session.credential_id)
        address = detail(target).replace("/change/", "/do/revoke/")
        assert session.worker_name in client_of("admin").get(address).context["connected"]

    def test_who_may_not_look_is_not_told(self, world: World, client_of):
        world.unknown()
        assert self.tiles(client_of(rights=("view_queue",))).keys() == {"starving", "full", "paused", "stranded"}

    def test_counts_stop(self, world: World, monkeypatch):
        monkeypatch.setattr("tasks_app.domain.operations.attention.COUNTED_MAX", 1)
        world.failed(), world.failed(), world.failed()
        need = start_page.attention.tasks_needing("DEAD")
        assert need.count == 2 and need.count_text == "1+"


def make_session(world: World, **fields: Any) -> WorkerSession:
    usual = {
        "session_id": "a" * 32, "namespace_id": world.tenant.namespace_id, "credential_id": world.tenant.credential_id,
        "worker_name": "w1", "capacity": 4, "queue_ids": json.dumps([world.tenant.queue_id]),
        "handlers": '[["h", "1"]]', "resource_keys": True, "node_id": "n1", "connection_id": "b" * 32,
        "opened_at": 1, "connected_at": 1, "seen_at": 1,
    }  # fmt: skip
    return WorkerSession.objects.create(**{**usual, **fields})


class TestTaskPage:
    def test_it_says_why_it_waits(self, world: World, client_of):
        seen = world.ready()
        world.paused_queue()
        assert "Its queue is paused" in text(client_of("viewer").get(detail(seen)))

    def test_it_shows_what_was_done_and_asks_about_what_nobody_knows(self, world: World, client_of):
        seen = world.half_done()
        page = text(client_of("operator").get(detail(seen)))
        assert "Did “charge the card” happen?" in page and "120.00" in page
        assert "120.00" not in text(client_of("viewer").get(detail(seen))), "results are read by who may read payloads"

    def test_an_ended_task_warns_of_what_a_replay_may_do_twice(self, world: World, client_of):
        left = world.half_done(retry=SAFE_AT_ONCE)
        reconcile(world.tenant, left.task_id, Decision.FAILED)
        page = text(client_of("operator").get(detail(left)))
        assert "perhaps for the second time" in page
        assert "/do/replay/" in page and "/do/retry/" not in page

    def test_whoever_says_what_a_step_gave_back_sees_what_it_gave_to_another_task(self, world: World, client_of):
        other = world.started()
        step(other, "charge the card", result='{"payment": "p-6"}')
        address = detail(world.half_done()).replace("/change/", "/do/decide/")
        client = client_of("operator")
        drawn = client.get(address)
        assert "p-6" in text(drawn) and "4711" in text(drawn)
        hidden = {field.html_name: field.value() for field in drawn.context["form"].hidden_fields()}
        said = {**hidden, "decision": "CONTINUE", "reason": "books"}
        assert "If there is nothing: null" in text(client.post(address, said))
        assert "the task goes on" in text(client.post(address, {**said, "result": "null"}, follow=True)).lower()

    def test_what_was_given_back_is_written_as_the_code_needs_it(self, world: World, client_of):
        step(world.started(), "charge the card", result='{"id": "p-6"}')
        left, client = world.half_done(), client_of("operator")
        address, said = detail(left).replace("/change/", "/do/decide/"), form_of(client, "task.decide", left)
        assert "Write &quot;R-77&quot;" in text(client.post(address, {**said, "result": "R-77"}))
        assert "in another form" in text(client.post(address, {**said, "result": '"R-77"'}))
        assert task(left.task_id).state == "UNKNOWN"

    def test_a_wrong_answer_is_corrected_and_a_replay_goes_on_behind_it(self, world: World, client_of):
        left, client = world.misinformed(), client_of("operator")
        client.post(detail(left).replace("/change/", "/do/correct/"), form_of(client, "task.correct", left))
        client.post(detail(left).replace("/change/", "/do/replay/"), form_of(client, "task.replay", left))
        again = Step.objects.get(task_id=task(left.task_id).replayed_as, name="charge the card")
        assert again.result == '{"id": 7}'
        assert "/do/correct/" not in text(client.get(detail(left))), "the new task is what counts now"

    def test_who_reported_a_step_is_told_apart_from_who_decided(self, world: World, client_of):
        left = world.half_done()
        reconcile(world.tenant, left.task_id, Decision.RETRY)
        offer = world.resumed()
        step(offer, "charge the card", StepEvent.BEGUN)
        client = client_of("operator")
        assert "nobody knows whether it happened" not in text(client.get(detail(left))), "it runs"
        step(offer, "charge the card", result='"p-7"')
        page = text(client.get(detail(left)))
        assert "p-7" in page and "decided by" not in page

    def test_it_shows_the_tasks_that_it_started_and_theirs(self, world: World, client_of):
        parent = world.started()
        submit_child(world.tenant, parent)
        child = run_one(world.tenant)
        grandchild = submit_child(world.tenant, child)
        page = text(client_of("viewer").get(detail(task(parent.task.task_id))))
        assert child.task.task_id in page and grandchild in page

    def test_the_payload_is_shown_digit_by_digit_and_as_text(self, world: World, client_of):
        page = text(client_of("operator").get(detail(world.ready(payload=PAYLOAD))))
        assert "12345678901234567890.10" in page
        assert "a\\u0000b&lt;script&gt;" in page and "b<script>" not in page

    def test_the_payload_is_hidden_from_who_may_not_read_it(self, world: World, client_of):
        seen = world.failed(payload='{"secret": "canary-4711"}')
        pages_of_it = [detail(seen), *(detail(one) for one in seen.starts.all())]
        plan = world.plan()
        pages_of_it += [detail(plan), *(detail(one) for one in plan.version_set.all())]
        for address in pages_of_it:
            page = text(client_of("viewer").get(address))
            assert "canary-4711" not in page and "it broke" not in page and "payload_version&quot;" not in page
        assert "canary-4711" in text(client_of("operator").get(detail(seen)))

    @pytest.mark.parametrize("by", ["task_id", "key", "beginning", "resource_key"])
    def test_it_is_found_by_what_people_have_in_their_hands(self, world: World, client_of, by: str):
        from tests.tasks_app.factories import accept

        accepted = accept(world.tenant, key="order-4711", resource_key="customer-1").receipt.task_id
        submit(world.tenant)
        term = {"task_id": accepted, "key": "order-4711", "beginning": "order-4", "resource_key": "customer-1"}[by]
        found = client_of("viewer").get(reverse("admin:tasks_app_task_changelist"), {"q": term})
        assert [row.task_id for row in found.context["cl"].result_list] == [accepted]

    @pytest.mark.parametrize("kind", ["UNKNOWN", "DEAD"])
    def test_what_needs_a_person_is_listed_with_the_callers_key(self, world: World, client_of, kind: str):
        {"UNKNOWN": world.unknown, "DEAD": world.failed}[kind](key="order-4711")
        listed = client_of("viewer").get(reverse("admin:tasks_app_task_changelist"), {"attention": kind})
        assert "order-4711" in text(listed)

    def test_a_search_that_finds_nothing_says_what_it_finds_and_offers_nothing_to_do(self, world: World, client_of):
        world.failed(key="order-4711")
        page = text(client_of("operator").get(reverse("admin:tasks_app_task_changelist"), {"q": "4711"}))
        assert "a key or its beginning" in page and "Nothing matches" in page
        assert "Replay all that match" not in page and "Create a new" not in page

    def test_it_links_to_its_replay(self, world: World, client_of):
        seen = world.failed()
        new = submit(world.tenant)
        set_columns(seen.task_id, replayed_as=new)
        assert reverse("admin:tasks_app_task_change", args=[new]) in text(client_of("viewer").get(detail(seen)))


class TestDeadLetters:
    def test_they_are_grouped_by_what_went_wrong(self, world: World, client_of):
        world.failed(), world.failed()
        ((group, *_ages),) = client_of("viewer").get(reverse("admin:tasks_app_dead_letters")).context["groups"]
        assert (group.count, group.handler, group.error_code) == (2, "h", "BROKEN")

    def test_a_group_is_replayed_or_dismissed_from_its_line_by_who_may(self, world: World, client_of):
        seen = world.failed()
        page = text(client_of("operator").get(reverse("admin:tasks_app_dead_letters")))
        for name in ("replay", "dismiss"):
            link = re.search(rf'href="({reverse("admin:tasks_app_bulk", args=[name])}[^"]*)"', page)
            assert link is not None
            assert seen.task_id in text(client_of("operator").get(link[1].replace("&amp;", "&")))
        assert "Replay many" not in text(client_of("viewer").get(reverse("admin:tasks_app_dead_letters")))


class TestFairness:
    def test_it_shows_shares_of_starts_and_slots_and_waits(self, world: World, client_of):
        tallies.taken()
        other = World(make_tenant())
        other.started()
        world.started(), world.failed(), world.unknown()
        throughput.store()
        a_minute_ago()
        found = {share.application.pk: share for share, *_waits in self.shares(client_of)}
        mine, theirs = found[world.tenant.application_id], found[other.tenant.application_id]
        assert (mine.starts, mine.start_share, mine.application.running, mine.running_share) == (3, 75, 1, 50)
        assert (theirs.starts, theirs.start_share, theirs.running_share) == (1, 25, 50)
        assert mine.hour.waited_ms(95) >= mine.hour.waited_ms(50) >= 0

    def shares(self, client_of) -> Any:
        return client_of("viewer").get(reverse("admin:tasks_app_fairness")).context["shares"]

    def test_it_says_when_the_database_was_checked(self, world: World, client_of):
        client = client_of("viewer")
        assert "not checked yet" in text(client.get(reverse("admin:tasks_app_fairness")))
        record_run(faults=2, notes=0, repaired=1, seconds=0.5, actor=SYSTEM)
        assert "2 faults, 1 repaired" in text(client.get(reverse("admin:tasks_app_fairness")))


class TestAudit:
    def export(self, client: Client, form: str, **query: str) -> Any:
        return client.get(reverse("admin:tasks_app_auditentry_export", args=[form]), query)

    def test_it_is_exported_whole_as_csv_and_json_lines(self, world: World, client_of):
        client = client_of("admin")
        rows = rows_of("orbit_audit_entry")
        lines = b"".join(self.export(client, "jsonl").streaming_content).decode().splitlines()
        assert {json.loads(line)["audit_id"] for line in lines} == {row.audit_id for row in rows}
        csv_lines = b"".join(self.export(client, "csv").streaming_content).decode().splitlines()
        assert len(csv_lines) == len(rows) + 1

    def test_a_reason_is_no_formula(self, world: World, client_of):
        client = client_of("admin")
        seen = world.ready()
        from tests.tasks_app.factories import cancel

        cancel(world.tenant, seen.task_id, reason="=HYPERLINK(1)")
        content = b"".join(self.export(client, "csv", q=seen.task_id).streaming_content).decode()
        assert "'=HYPERLINK(1)" in content

    def test_pages_of_the_export_join_without_a_gap(self, world: World, client_of, monkeypatch):
        monkeypatch.setattr("tasks_app.admin.audit._PAGE", 2)
        lines = b"".join(self.export(client_of("admin"), "jsonl").streaming_content).decode().splitlines()
        assert len(lines) == len(rows_of("orbit_audit_entry")) > 2

    @pytest.mark.parametrize("group", ["viewer", "operator"])
    def test_only_who_may_exports(self, world: World, client_of, group: str):
        assert self.export(client_of(group), "csv").status_code == 403

    def test_an_unknown_form_is_not_found_and_a_post_is_refused(self, world: World, client_of):
        client = client_of("admin")
        assert self.export(client, "xml").status_code == 404
        assert client.post(reverse("admin:tasks_app_auditentry_export", args=["csv"])).status_code == 405


class TestLogin:
    def test_a_login_page_that_was_opened_by_itself_leads_to_the_start_page(self, database: None):
        user = User.objects.create_user("opener", password="right-password-1", is_staff=True)
        try:
            response = Client().post(reverse("admin:login"), {"username": "opener", "password": "right-password-1"})
            assert (response.status_code, response["Location"]) == (302, reverse("admin:index"))
        finally:
            user.delete()

    def test_guessing_is_slowed_down_for_that_user_and_address_alone(self, database: None, settings: Any):
        from axes.models import AccessAttempt, AccessLog

        user = User.objects.create_user("guessed", password="right-password-1", is_staff=True)
        other = User.objects.create_user("other", password="right-password-2", is_staff=True)
        address = reverse("admin:login")
        try:
            for _ in range(settings.AXES_FAILURE_LIMIT - 1):
                assert Client().post(address, {"username": "guessed", "password": "wrong"}).status_code == 200
            assert Client().post(address, {"username": "guessed", "password": "wrong"}).status_code == 429
            assert Client().post(address, {"username": "guessed", "password": "right-password-1"}).status_code == 429
            assert Client().post(address, {"username": "other", "password": "right-password-2"}).status_code == 302
            elsewhere = Client(REMOTE_ADDR="203.0.113.9")
            assert elsewhere.post(address, {"username": "guessed", "password": "right-password-1"}).status_code == 302
        finally:
            AccessAttempt.objects.all().delete()
            AccessLog.objects.all().delete()
            user.delete(), other.delete()


class TestJsonViewer:
    @pytest.mark.parametrize(
        ("raw", "shown"),
        [
            ("1e400", "1e400"),
            ("[]", "[]"),
            ('{"a":{}}', '{\n  "a": {}\n}'),
            ('{"a":[1.0,-0],"b":"x, y"}', '{\n  "a": [\n    1.0,\n    -0\n  ],\n  "b": "x, y"\n}'),
            ('"\\u00e9 \\" {"', '"\\u00e9 \\" {"'),
            ("  null ", "null"),
        ],
    )
    def test_only_white_space_between_tokens_is_chosen_anew(self, raw: str, shown: str):
        assert json_viewer.laid_out(raw) == shown


class TestTimeLine:
    def phases(self, end: int, started: int, finished: int | None, **more: Any) -> list[time_line.Phase]:
        attempt = Attempt(started_at=to_datetime(started), finished_at=finished and to_datetime(finished))
        return time_line.phases(to_datetime(0), to_datetime(end), [attempt], **more)

    def test_waiting_and_running_are_to_scale(self):
        found = [(phase.kind, phase.x, phase.width) for phase in self.phases(100, 25, 50)]
        assert found == [("waiting", 0, 250), ("running", 250, 250), ("waiting", 500, 500)]

    def test_what_nobody_knows_is_not_drawn_as_waiting(self):
        assert [one.kind for one in self.phases(100, 25, 50, last="undecided")] == ["waiting", "running", "undecided"]

    def test_a_running_attempt_goes_on_to_the_end_and_nothing_leaves_the_drawing(self):
        assert all(phase.x + phase.width <= time_line.WIDTH for phase in self.phases(10_000_000, 9_999_999, None))
        begin, end, *moments = map(to_datetime, (0, 10_000_000, -5, 20_000_000))
        assert time_line.places(begin, end, moments) == [0, time_line.WIDTH]


def test_a_queue_page_says_what_its_head_waits_for(world: World, client_of):
    world.ready(delay_ms=None)
    make_queue(world.tenant)
    page = text(client_of("viewer").get(detail(world.queue())))
    assert "First in line" in page and "Oldest wait" in page


def test_a_resource_key_says_who_holds_it(world: World, client_of):
    """An unknown outcome holds its key until somebody decides: that is what an operator must find."""
    offer = world.started(resource_key="printer")
    key = ResourceKey.objects.get(resource_key="printer")
    client = client_of("viewer")
    assert offer.task.task_id in text(client.get(detail(key)))
    assert "printer" in text(client.get(reverse("admin:tasks_app_resourcekey_changelist") + "?is_held=1"))


def test_every_model_of_orbit_has_a_page():
    wanted = {
        model
        for app in ("tasks_app", "workers_app", "lifecycle_app")
        for model in apps.get_app_config(app).get_models()
    } - {Child, Observation, Step, TaskLog, Throughput, Wait}  # other pages show what they hold
    assert {page.model for page in pages()} == wanted


def test_the_runbook_names_only_metrics_and_settings_that_exist():
    from pathlib import Path

    root = Path(__file__).resolve().parents[2]
    runbook = (root / "docs/operations.md").read_text(encoding="utf-8")
    sources = "".join(
        (root / app / "telemetry.py").read_text() for app in ("tasks_app", "workers_app", "lifecycle_app")
    )
    named = set(re.findall(r"`(orbit_\w+_(?:total|seconds|saturation)|ORBIT_\w+)`", runbook))
    assert len(named) > 6
    assert {name for name in named if name not in sources} <= {one.name for one in VARIABLES} | FOREIGN_NAMES


def test_a_plan_whose_zone_this_node_does_not_know_has_a_page_all_the_same(world: World, client_of):
    plan = world.plan()
    version = plan.version_set.get()
    version.definition = version.definition.replace("Europe/Berlin", "Europe/Atlantis")
    version.save(update_fields=["definition"])
    assert "Europe/Atlantis" in text(client_of("operator").get(detail(plan)))


def test_a_plan_that_cannot_be_read_has_a_page_that_says_so(world: World, client_of):
    plan = make(world.tenant)
    with connection.cursor() as cursor:
        cursor.execute("UPDATE orbit_plan_version SET definition = '{' WHERE plan_id = %s", [plan.plan_id])
    page = text(client_of("operator").get(reverse("admin:tasks_app_plan_change", args=[plan.plan_id])))
    assert "its active version cannot be read" in page


def test_the_page_of_a_plan_names_the_task_that_it_waits_for(world: World, client_of):
    plan = make(world.tenant, overlap="SKIP")
    come_due(plan)
    fire_due()
    (task,) = tasks_of(plan)
    page = text(client_of("viewer").get(reverse("admin:tasks_app_plan_change", args=[plan.plan_id])))
    assert "Its times are skipped until this task has ended" in page
    assert reverse("admin:tasks_app_task_change", args=[task.task_id]) in page


class TestWebhooks:
    def test_the_page_says_what_was_answered_and_shows_no_secret(self, world: World, client_of):
        hook = world.webhook()
        client = client_of("admin")
        page = client.post(f"{detail(hook).replace('/change/', '/do/test/')}", form_of(client, "webhook.test", hook))
        assert page.status_code == 302
        assert "a private address" in text(client.get(detail(hook)))  # told once, after the test
        Webhook.objects.update(failing_since=now() - 400_000_000)
        page = text(client.get(detail(hook)))
        assert "Nobody has answered since" in page and "every queue" in page and hook.secret not in page
        assert hook.name in text(client.get(reverse("admin:tasks_app_webhook_changelist") + "?failing=1"))
