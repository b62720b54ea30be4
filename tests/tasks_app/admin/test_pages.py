"""What the pages of the operators' site show, and to whom."""

import json
import re
from pathlib import Path
from typing import Any

import pytest
from django.apps import apps
from django.core.cache import cache
from django.db import connection
from django.template.response import TemplateResponse
from django.test import Client
from django.test.utils import CaptureQueriesContext
from django.urls import reverse

from orbit_project.config.configuration import FOREIGN_NAMES, VARIABLES
from tasks_app import models
from tasks_app.admin.dashboard import index
from tasks_app.admin.display import json_viewer
from tasks_app.admin.task_actions import resolve_actions
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.plans.firing import fire_due
from tasks_app.models import Credential, ResourceKey, Step, Webhook
from tasks_app.rules.attempt_items import StepEvent
from tests.support.domain.plans import come_due, make, tasks_of
from tests.support.in_turn import in_turn
from tests.tasks_app import factories
from tests.tasks_app.admin.world import START, TASKS, World, address, detail, form_of, pages, send, task, text, url
from tests.tasks_app.factories import SAFE_AT_ONCE, now, reconcile, rows_of, set_columns, snapshot, step

PAYLOAD = '{"amount": 12345678901234567890.10, "text": "a\\u0000b<script>"}'


def test_the_address_of_a_node_leads_to_the_site():
    response = Client().get("/")
    assert (response.status_code, response["Location"]) == (302, "/admin/")


@pytest.fixture
def undrawn(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lists read their rows, and nothing is drawn of them: that is what takes the time."""
    rows = property(lambda response: str([*response.context_data["cl"].result_list]))
    monkeypatch.setattr(TemplateResponse, "rendered_content", rows)


class TestEveryPage:
    @pytest.mark.smoke
    @pytest.mark.each_engine
    def test_every_list_and_every_row_opens(self, world: World, client_of):
        """In Chinese; the other tests open enough of them in English."""
        world.unknown(), world.failed(), world.plan(), world.credential(), world.ready(resource_key="k")
        client = client_of("admin", language="zh-hans")
        for page in pages():
            text(client.get(page.address("changelist")))
            for row in page.model._default_manager.all()[:1]:
                text(client.get(detail(row)))

    def test_whatever_is_typed_into_a_search_or_an_address_is_no_fault(self, world: World, administrator, undrawn):
        """Ids are kept as ASCII, which MariaDB does not compare with anything else."""
        filters = {"queue": "queue__queue_id__exact", "attention": "attention", "state": "state"}
        for page in pages():
            for name in ("q", "_after", *(filters[one.name] for one in page.opts.fields if one.name in filters)):
                answer = administrator.get(page.address("changelist"), {name: "订单 é"})
                assert answer.status_code in (200, 302), (page, name)
            assert administrator.get(page.address("change", "订单")).status_code == 302, page
        assert administrator.get(TASKS, {"_before": "订单"}).status_code in (200, 302)

    @in_turn("model", [models.Task, models.Attempt, models.Event, models.AuditEntry, models.IdempotencyRecord])
    def test_lists_count_nothing(self, world: World, viewer, model: Any):
        world.failed()
        with CaptureQueriesContext(connection) as captured:
            text(viewer.get(url(f"{model._meta.model_name}_changelist")))
        counting = [q["sql"] for q in captured if "COUNT(" in q["sql"].upper() and "LIMIT" not in q["sql"].upper()]
        assert not [sql for sql in counting if model._meta.db_table in sql]

    def test_no_form_changes_a_row(self, world: World, administrator, undrawn: None):
        seen = world.failed()
        before = snapshot()
        for page in pages():
            assert administrator.post(page.address("add"), {}).status_code == 403
            for row in page.model._default_manager.all()[:1]:
                assert administrator.post(page.address("change", row.pk), {"state": "READY"}).status_code == 403
                assert administrator.post(page.address("delete", row.pk), {"post": "yes"}).status_code == 403
            administrator.post(page.address("changelist"), {"action": "delete_selected", "_selected_action": [seen.pk]})
        assert snapshot() == before

    def test_nothing_is_loaded_from_outside_and_no_script_is_inline(self, world: World, administrator):
        for place in (START, detail(world.failed()), url("dead_letters")):
            page = text(administrator.get(place))
            assert not re.findall(r'(?:src|href)="(?:https?:)?//', page)
            own = page.split("<main")[-1] if "<main" in page else page
            assert not re.findall(r"\son\w+=", own)

    @pytest.mark.smoke
    def test_strangers_get_the_login_page_alone(self, world: World):
        places = (url("dead_letters"), url("queue_backlog"), url("auditentry_export", "csv"))
        for place in (START, *places, detail(world.ready())):
            response = Client().get(place)
            assert response.status_code == 302 and "/login/" in response["Location"]


class TestStartPage:
    def tiles(self, client: Client) -> dict[str, str]:
        cache.clear()
        return {tile["name"]: tile["count"] for tile in client.get(START).context["needs"]}

    def test_what_is_late_is_seen_and_listed(self, world: World, viewer):
        seen = world.ready()
        set_columns(seen.task_id, deadline_at=now() - 60_000_000)
        assert self.tiles(viewer)["late"] == "1"
        (late,) = [one for one in viewer.get(START).context["needs"] if one["name"] == "late"]
        assert seen.task_id in text(viewer.get(late["address"]))

    def test_work_that_nobody_can_run_is_seen(self, world: World, viewer):
        world.worker_session()  # it knows the handler `h`
        world.ready()
        assert self.tiles(viewer)["stranded"] == "0"
        world.ready(handler="unheard-of")
        assert self.tiles(viewer)["stranded"] == "1"
        assert "unheard-of" in text(viewer.get(START))

    def test_badges_are_right_after_a_decision(self, world: World, operator):
        seen = world.failed_safely()
        page = operator.get(detail(seen))
        assert index.dead_badge(page.wsgi_request) == "1"
        assert f'action="{address("task.retry", seen)}"' in text(page)
        send(operator, "task.retry", seen)
        assert index.dead_badge(page.wsgi_request) == ""

    def test_a_silent_worker_is_seen(self, world: World, viewer):
        session = world.worker_session(seen_at=1)
        assert self.tiles(viewer)["workers"] == "1"
        assert "(unresponsive)" in text(viewer.get(detail(session)))

    def test_a_worker_that_loses_its_leases_is_seen(self, world: World, viewer):
        steady = world.worker_session()
        losing = world.worker_session(session_id=world.tenant.session_id, worker_name="w2")
        world.unknown(), world.unknown(), world.failed()
        with CaptureQueriesContext(connection) as captured:
            rows = viewer.get(reverse("admin:workers_app_workersession_changelist")).context["cl"].result_list
        assert {row.worker_name: row.leases_lost for row in rows} == {"w1": 0, "w2": 2}
        assert len([query for query in captured if "orbit_attempt" in query["sql"]]) <= 1
        for session, words in ((steady, "0 in the last 10,000"), (losing, "2 in the last 10,000")):
            assert words in text(viewer.get(detail(session)))

    def test_the_oldest_is_what_needs_somebody_for_longest_not_what_was_accepted_first(self, world: World):
        first, second = world.failed(), world.failed()
        long_ago = now() - 60_000_000
        set_columns(second.task_id, updated_at=long_ago)
        assert first.task_id < second.task_id
        assert index.attention.tasks_needing_attention("DEAD").oldest_at == long_ago

    def test_who_would_be_cut_off_is_said_before_a_credential_is_revoked(self, world: World, administrator):
        session = world.worker_session()
        target = Credential.objects.get(credential_id=session.credential_id)
        assert session.worker_name in administrator.get(address("credential.revoke", target)).context["connected"]

    def test_a_user_without_view_permission_gets_no_notice(self, world: World, client_of):
        world.unknown()
        about_queues = {"starving", "full", "paused", "held", "held_keys", "stranded", "snapshots"}
        assert self.tiles(client_of(rights=("view_queue",))).keys() == about_queues

    def test_counts_stop(self, world: World, monkeypatch):
        monkeypatch.setattr("tasks_app.domain.reports.attention.COUNTED_MAX", 1)
        world.failed(), world.failed(), world.failed()
        need = index.attention.tasks_needing_attention("DEAD")
        assert need.count == 2 and need.count_text == "1+"


class TestTaskPage:
    def test_it_says_why_it_waits(self, world: World, viewer):
        seen = world.ready()
        world.paused_queue()
        assert "The queue is paused" in text(viewer.get(detail(seen)))

    def test_it_shows_what_was_done_and_asks_about_what_nobody_knows(self, world: World, viewer, operator):
        seen = world.half_done()
        page = text(operator.get(detail(seen)))
        assert "Did the step “charge the card” take effect?" in page and "120.00" in page
        assert "120.00" not in text(viewer.get(detail(seen))), "results are read by who may read payloads"

    def test_an_ended_task_warns_of_what_a_replay_may_do_twice(self, world: World, operator):
        left = world.half_done(retry=SAFE_AT_ONCE)
        reconcile(world.tenant, left.task_id, Decision.FAILED)
        page = text(operator.get(detail(left)))
        assert "possibly for the second time" in page
        assert "/do/replay/" in page and "/do/retry/" not in page

    def test_the_result_of_a_step_must_be_of_the_kind_that_another_task_got(self, world: World, operator):
        step(world.started(), "charge the card", result='{"payment": "p-6"}')
        left = world.half_done()
        page = text(operator.get(address("task.decide", left)))
        assert "p-6" in page and "4711" in page
        for result, hint in (
            ("", "or null if there is none"),
            ("R-77", "double quotes: &quot;R-77&quot;"),
            ('"R-77"', "another JSON type"),
        ):
            assert hint in text(send(operator, "task.decide", left, result=result))
        assert task(left.task_id).state == "UNKNOWN"
        assert "is queued again" in text(operator.get(send(operator, "task.decide", left, result="null")["Location"]))

    def test_a_correction_makes_the_forms_that_were_already_open_stale(self, world: World, operator):
        left = world.misinformed()
        forms = {name: form_of(operator, name, left) for name in ("task.correct", "task.replay")}
        send(operator, "task.correct", left, result='{"id": 8}')

        for name, form in forms.items():
            assert "because the object changed" in text(operator.post(address(name, left), form))
        assert Step.objects.get(task_id=left.task_id, name="charge the card").result == '{"id": 8}'

    def test_a_correction_does_not_replace_one_that_commits_just_before_it(self, world: World, operator, monkeypatch):
        left = world.misinformed()
        send(operator, "task.correct", left, result='{"id": 8}')

        def overtaken(*args, **kwargs):
            monkeypatch.undo()
            send(operator, "task.correct", left, result='{"id": 9}')
            return resolve_actions.correct_step(*args, **kwargs)

        monkeypatch.setattr(resolve_actions, "correct_step", overtaken)

        assert "because the object changed" in text(send(operator, "task.correct", left, result='{"id": 10}'))
        assert Step.objects.get(task_id=left.task_id, name="charge the card").result == '{"id": 9}'

    def test_a_wrong_answer_is_corrected_and_a_replay_resumes_after_it(self, world: World, operator):
        left = world.misinformed()
        send(operator, "task.correct", left)
        send(operator, "task.replay", left)
        again = Step.objects.get(task_id=task(left.task_id).replayed_as, name="charge the card")
        assert again.result == '{"id": 7}'
        assert "/do/correct/" not in text(operator.get(detail(left))), "the new task is what counts now"

    def test_the_reporter_of_a_step_is_distinguished_from_the_operator_who_decided(self, world: World, operator):
        left = world.half_done()
        reconcile(world.tenant, left.task_id, Decision.RETRY)
        offer = world.resumed()
        step(offer, "charge the card", StepEvent.BEGUN)
        assert "Outcome unknown" not in text(operator.get(detail(left))), "it runs"
        step(offer, "charge the card", result='"p-7"')
        page = text(operator.get(detail(left)))
        assert "p-7" in page and "Result entered by" not in page

    def test_it_shows_the_tasks_that_it_started_and_theirs(self, world: World, viewer):
        parent = world.started()
        factories.submit_child(world.tenant, parent)
        child = factories.run_one(world.tenant)
        grandchild = factories.submit_child(world.tenant, child)
        children_of_child = f"{detail(task(child.task.task_id))}?tab=children"
        assert children_of_child in text(viewer.get(detail(task(parent.task.task_id)), {"tab": "children"}))
        assert grandchild in text(viewer.get(children_of_child))

    def test_the_payload_is_shown_digit_by_digit_and_as_text(self, world: World, operator):
        page = text(operator.get(detail(world.ready(payload=PAYLOAD))))
        assert "12345678901234567890.10" in page
        assert "a\\u0000b&lt;script&gt;" in page and "b<script>" not in page

    def test_the_payload_is_hidden_from_who_may_not_read_it(self, world: World, viewer, operator):
        seen = world.failed(payload='{"secret": "canary-4711"}')
        pages_of_it = [detail(seen), *(detail(one) for one in seen.starts.all())]
        plan = world.plan()
        pages_of_it += [detail(plan), *(detail(one) for one in plan.version_set.all())]
        for place in pages_of_it:
            page = text(viewer.get(place))
            assert "canary-4711" not in page and "it broke" not in page and "payload_version&quot;" not in page
        assert "canary-4711" in text(operator.get(detail(seen)))
        assert "it broke" in text(operator.get(detail(seen.starts.get())))

    @pytest.mark.parametrize("kind", ["UNKNOWN", "DEAD"])
    def test_what_needs_a_person_is_listed_with_the_callers_key(self, world: World, viewer, kind: str):
        {"UNKNOWN": world.unknown, "DEAD": world.failed}[kind](key="order-4711")
        assert "order-4711" in text(viewer.get(TASKS, {"attention": kind}))

    def test_a_search_that_finds_nothing_says_what_it_finds_and_offers_nothing_to_do(self, world: World, operator):
        world.failed(key="order-4711")
        page = text(operator.get(TASKS, {"q": "4711"}))
        assert "argument or error" in page and "Nothing matches" in page
        assert "Replay all that match" not in page and "Create a new" not in page

    def test_it_links_to_its_replay(self, world: World, viewer):
        seen = world.retried()
        assert url("task_change", seen.replayed_as) in text(viewer.get(detail(seen)))


class TestDeadLetters:
    def test_they_are_grouped_by_what_went_wrong(self, world: World, viewer):
        world.failed(), world.failed()
        ((group, *_ages),) = viewer.get(url("dead_letters")).context["groups"]
        assert (group.count, group.handler, group.error_code) == (2, "h", "BROKEN")

    def test_a_permitted_user_replays_or_dismisses_a_group_from_its_row(self, world: World, viewer, operator):
        seen = world.failed()
        page = text(operator.get(url("dead_letters")))
        for name in ("replay", "dismiss"):
            link = re.search(rf'href="({url("bulk", name)}[^"]*)"', page)
            assert link is not None
            assert seen.task_id in text(operator.get(link[1].replace("&amp;", "&")))
        assert "Replay all" not in text(viewer.get(url("dead_letters")))


class TestAudit:
    def export(self, client: Client, form: str, **query: str) -> Any:
        return client.get(url("auditentry_export", form), query)

    def test_it_is_exported_whole_as_csv_and_json_lines(self, world: World, administrator, monkeypatch):
        monkeypatch.setattr("tasks_app.admin.lists.paging.BATCH_ROWS", 2)  # its pages must join without a gap
        rows = rows_of("orbit_audit_entry")
        lines = b"".join(self.export(administrator, "jsonl").streaming_content).decode().splitlines()
        assert [json.loads(line)["audit_id"] for line in lines] == sorted(row.audit_id for row in rows)
        csv_lines = b"".join(self.export(administrator, "csv").streaming_content).decode().splitlines()
        assert len(csv_lines) == len(rows) + 1 > 3

    def test_a_reason_is_no_formula(self, world: World, administrator):
        seen = world.ready()
        factories.cancel(world.tenant, seen.task_id, reason="=HYPERLINK(1)")
        content = b"".join(self.export(administrator, "csv", q=seen.task_id).streaming_content).decode()
        assert "'=HYPERLINK(1)" in content

    def test_only_who_may_exports(self, viewer, operator):
        assert self.export(viewer, "csv").status_code == self.export(operator, "csv").status_code == 403

    def test_an_unknown_form_is_not_found_and_a_post_is_refused(self, world: World, administrator):
        assert self.export(administrator, "xml").status_code == 404
        assert administrator.post(url("auditentry_export", "csv")).status_code == 405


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
    def test_only_white_space_between_tokens_is_chosen_again(self, raw: str, shown: str):
        assert json_viewer.pretty_print(raw) == shown


def test_a_queue_page_says_what_its_head_waits_for(world: World, operator):
    world.ready()
    send(operator, "queue.pause", world.queue(), reason="the bank is closed")
    page = text(operator.get(detail(world.queue())))
    assert "Next task" in page and "Longest wait" in page and "The queue is paused: the bank is closed" in page


def test_a_resource_key_says_who_holds_it(world: World, viewer):
    """An unknown outcome holds its key until somebody decides: that is what an operator must find."""
    offer = world.started(resource_key="printer")
    key = ResourceKey.objects.get(resource_key="printer")
    assert offer.task.task_id in text(viewer.get(detail(key)))
    assert "printer" in text(viewer.get(url("resourcekey_changelist") + "?is_held=1"))


def test_every_model_of_orbit_has_a_page():
    shown_by_other_pages = {"Child", "Observation", "Step", "TaskLog", "Throughput", "Wait"}
    shown_by_other_pages |= {"HandlerPause", "RunTally", "SequencePlace", "TaskSequence", "TaskTag"}
    not_shown = {"PlanSet", "PlanSetWorker"}  # only the bookkeeping of a sync
    not_shown |= {"Erasure"}  # The page of the task says whether it was erased.
    not_shown |= {"Burst", "JoinedCall", "KeyBacklog", "UniqueKey"}  # indexes of tasks, for submits and claims
    not_shown |= {"Descendant", "Merge", "MergedCall", "PrunedChildren"}  # what cancels and counts of children read
    not_shown |= {"SchedulePosition"}  # only orders the changes that come from an outbox
    not_shown |= {"CountPart"}  # included in the counts of queues and applications
    not_shown |= {"Ending", "FailureWatch"}  # what workers have yet to follow up
    not_shown |= {"StoppedWorkflow"}  # a filter of the task list
    not_shown |= {"CancelRemainder"}  # where the cancel of a large tree continues
    not_shown |= {"AlertChannel"}  # which alerts were sent
    not_shown |= {"AuditPosition", "FeedPruning", "RetentionProgress", "ShortHistory"}  # the progress of retention
    not_shown |= {"DatabaseIdentity"}  # one id, which only `manage.py orbit` uses
    not_shown |= {"Inquiry"}  # on the page of its task
    not_shown |= {"StandingCancel"}  # filters of bulk cancels, whose effects are in the audit log
    own = {model for model in apps.get_models() if model._meta.app_label.endswith("_app")}
    assert {model.__name__ for model in own ^ {page.model for page in pages()}} == shown_by_other_pages | not_shown


def test_the_runbook_names_only_metrics_and_settings_that_exist():
    root = Path(__file__).resolve().parents[3]
    runbook = (root / "docs/production/runbook.md").read_text(encoding="utf-8")
    sources = "".join(
        (root / app / "telemetry.py").read_text() for app in ("tasks_app/observability", "workers_app", "lifecycle_app")
    )
    sources += (root / "tasks_app/observability/task_metrics.py").read_text()
    named = set(re.findall(r"`(orbit_\w+_(?:total|seconds|saturation)|ORBIT_\w+)`", runbook))
    assert len(named) > 6
    assert {name for name in named if name not in sources} <= {one.name for one in VARIABLES} | FOREIGN_NAMES


def test_a_plan_whose_zone_this_node_does_not_know_has_a_page_all_the_same(world: World, operator):
    plan = world.plan()
    plan.version_set.update(definition=plan.version_set.get().definition.replace("Berlin", "Atlantis"))
    assert "Europe/Atlantis" in text(operator.get(detail(plan)))


def test_a_plan_that_cannot_be_read_has_a_page_that_says_so(world: World, operator):
    plan = world.plan()
    plan.version_set.update(definition="{")
    assert "its active version cannot be read" in text(operator.get(detail(plan)))


def test_the_page_of_a_plan_names_the_task_that_it_waits_for(world: World, viewer):
    plan = make(world.tenant, overlap="SKIP")
    come_due(plan)
    fire_due()
    (task,) = tasks_of(plan)
    page = text(viewer.get(url("plan_change", plan.plan_id)))
    assert "Runs are skipped until this task finishes" in page
    assert url("task_change", task.task_id) in page


class TestWebhooks:
    def test_the_page_says_what_was_answered_and_shows_no_secret(self, world: World, administrator):
        hook = world.webhook()
        assert send(administrator, "webhook.test", hook).status_code == 302
        assert "this private address" in text(administrator.get(detail(hook)))  # told once, after the test
        Webhook.objects.update(failing_since=now() - 400_000_000)
        page = text(administrator.get(detail(hook)))
        assert "have been failing since" in page and "future queues" in page and hook.secret not in page
        assert hook.name in text(administrator.get(url("webhook_changelist") + "?failing=1"))
