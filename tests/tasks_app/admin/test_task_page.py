"""The page of a task: its timeline and tabs show everything, in the operator's terms."""

import json
import re
from concurrent.futures import Future
from datetime import datetime
from types import SimpleNamespace
from typing import Any

import pytest
from django.db import connection
from django.test import Client
from django.test.utils import CaptureQueriesContext

from orbit_sdk import SubmitTask
from orbit_sdk.client.driven import drive
from orbit_sdk.contract.record_names import digest
from orbit_sdk.worker.outcomes import Suspended
from orbit_sdk.worker.workflows.child_matching import Children
from orbit_sdk.worker.workflows.gathering import GatherParts, new_part
from orbit_sdk.worker.workflows.steps import Gather, Steps
from orbit_sdk.worker.workflows.work import Work, perform
from tasks_app.admin.display import json_viewer
from tasks_app.admin.tasks import reasons, timeline
from tasks_app.admin.tasks.task_summary import document_address
from tasks_app.contract.retries import RetryPolicy
from tasks_app.contract.rulings import Report
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.controls import replays
from tasks_app.domain.core.attempts import logs
from tasks_app.domain.workflows.inheritance import Edits, SignalCorrection
from tasks_app.instants import to_datetime
from tasks_app.models import Event, IdempotencyRecord, OperatorTenant, Step, Task
from tasks_app.rules.attempt_items import StepEvent
from tasks_app.states import RetryMode
from tests.tasks_app import factories
from tests.tasks_app.admin import workflows
from tests.tasks_app.admin.world import World, address, detail, send, task, text, url
from tests.tasks_app.factories import SECOND, finish, make_tenant, now, step, wait


def rows(client: Client, target: Task, **query: Any) -> list[tuple[str, str, str]]:
    found = client.get(detail(target), query).context["timeline"].rows
    return [(row.kind, row.name, row.status) for row in found]


def listing(client: Client, target: Task, tab: str, **query: Any) -> dict[str, Any]:
    return client.get(detail(target), {"tab": tab, **query}).context["listing"]


def sdk_steps(offer: Any, *, woken_at: datetime | None = None) -> Steps:
    """The SDK's own recorder, so that these tests fail if it changes the form of its records."""

    def report(name: str, event: str, result: str | None, wait: str | None = None, **flags: bool) -> Future[None]:
        step(offer, name, StepEvent(event), result, wait_kind=wait, **flags)
        recorded: Future[None] = Future()
        recorded.set_result(None)
        return recorded

    offered: Any = SimpleNamespace(task_id=offer.task.task_id, available_at=woken_at or to_datetime(0))
    return Steps(offered, {}, report, in_coroutine=False, now=lambda: to_datetime(now()))


def run(work: Work) -> None:
    """Run one operation of the SDK until it ends or suspends the task."""
    answer = None
    with pytest.raises((StopIteration, Suspended)):  # noqa: PT012
        while True:
            answer = perform(work.send(answer))


class TestTimeline:
    def test_only_the_beginnings_of_large_results_are_read(self, world: World, operator):
        offer = factories.running(world.tenant)
        for number in range(20):
            step(
                offer,
                f"turn {number}",
                result=json.dumps(f"{number} 好" * 10_000, ensure_ascii=False),
                reads_pages=True,
            )

        with CaptureQueriesContext(connection) as queries:
            found = operator.get(detail(task(offer.task.task_id))).context["timeline"].rows

        results = [row.result for row in found if row.kind == "step"]
        assert (len(results), results[7].text[:7], results[7].is_cut) == (20, '"7 好7 好', True)
        assert sum("orbit_step" in query["sql"] for query in queries) <= 4

    @pytest.mark.smoke
    def test_a_workflow_has_named_steps_children_and_a_pending_wait(self, world: World, operator):
        workflow = workflows.awaiting_approval(world)
        assert rows(operator, workflow) == [
            ("attempt", "Attempt 1", "Suspended"),
            ("step", "reserve stock", "Completed"),
            ("step", "charge the card", "Completed"),
            ("gather", "Child tasks", "Finished"),
            *(("child", "h", state) for state in ("Succeeded", "Failed", "Succeeded")),
            ("attempt", "Attempt 2", "Suspended"),
            ("signal", "approved", "Waiting"),
        ]
        for tab in ("timeline", "children", "logs", "events"):
            page = text(operator.get(detail(workflow), {"tab": tab}))
            assert "Waiting for signal “approved”" in page and "gather 1" not in page and "-00:01" not in page

    def test_caught_exceptions_and_loose_matches_are_shown(self, world: World, operator):
        offer = world.started()
        steps, child_id = sdk_steps(offer), factories.submit_child(world.tenant, offer)
        gather = Gather("rows", Children([SubmitTask("q", "h", 1)], {}), lambda _: [child_id], list, lambda _: None)

        for name in ("card", "mail"):
            with pytest.raises(ValueError, match="declined") as raised:
                drive(steps.step(name, int, ["<declined>"], {}, once=False, refused=()), perform)
        run(steps.gather(gather))
        run(steps.ending.fail(raised.value))
        assert "other UUIDs" not in text(operator.get(detail(task(offer.task.task_id))))
        run(steps._journal.record(f"loose match of gather {digest(['rows'])}", None))  # as stored by earlier releases
        wait(offer, children=True)

        workflow = task(offer.task.task_id)
        assert rows(operator, workflow)[1:-1] == [
            ("step", "card", "Exception caught"),
            ("step", "mail", "Failed"),
            ("gather", "rows", "Waiting"),
        ]
        assert "ValueError: invalid literal" in text(operator.get(detail(workflow)))
        for tab in ("timeline", "events"):
            page = text(operator.get(detail(workflow), {"tab": tab}))
            assert "other UUIDs" in page and "of step" not in page and "of gather" not in page

    def test_the_records_of_the_sdk_are_recognized(self, world: World, operator):
        offer = world.started()
        steps, child_id = sdk_steps(offer), factories.submit_child(world.tenant, offer)
        lookalike = json.loads(workflows.deadline_record(60, 0))
        run(steps.step("lookalike", lambda: lookalike, (), {}, once=False, refused=()))
        run(steps.step("plain:ended", lambda: 1, (), {}, once=False, refused=()))
        run(steps.sleep("cool down", 600))
        run(steps.wait_for(["approved"], 600))
        run(sdk_steps(offer, woken_at=to_datetime(now() + 900 * SECOND)).wait_for(["paid"], 1))
        run(steps._journal.record(GatherParts("boxes", {}).next_step_name, new_part(child_id, "order", {0: child_id})))
        run(
            steps.gather(
                Gather(
                    "parcels",
                    Children([SubmitTask("q", "h", None)], {}),
                    lambda positions: [child_id],
                    lambda ids: None,
                    lambda ids: None,
                )
            )
        )
        wait(offer, "approved", children=True)
        assert rows(operator, task(offer.task.task_id))[1:] == [
            ("step", "lookalike", "Completed"),
            ("step", "plain:ended", "Completed"),
            ("sleep", "cool down", "Waiting"),
            ("signal", "approved", "Waiting"),
            ("signal", "paid", "Timed out"),
            ("gather", "parcels", "Waiting"),
            ("child", "h", "Ready"),
        ]
        events = text(operator.get(detail(task(offer.task.task_id)), {"tab": "events"}))
        assert "Signal wait timed out" in events and "paid:over" not in events and "result of step" not in events
        assert "Waiting for room for more child tasks" in events and "part 1 of gather" not in events

    def test_the_timeout_of_a_signal_wait_is_shown_in_utc(self, world: World, viewer):
        offer = world.started()
        step(offer, "approved", result='{"until": "2999-01-01T11:59:00.000000-00:01"}', wait_kind="SIGNAL")
        assert "Until 2999-01-01 12:00:00 UTC" in text(viewer.get(detail(task(offer.task.task_id))))

    def test_a_result_that_only_resembles_a_wait_is_a_step(self, world: World, operator):
        offer = world.started()
        results = ['{"until": "2026-13-45T00:00:00.000000Z"}', f'{{"until": {"9" * 90}}}', '{"children": "?"}']
        results.append(json.dumps({"parent": offer.task.task_id, "children": "not base64!"}))
        for number, result in enumerate(results):
            step(offer, str(number), result=result)
        assert [kind for kind, *_ in rows(operator, task(offer.task.task_id))] == ["attempt", *["step"] * 4]

    def test_a_wait_without_a_timeout_is_pending_until_its_signal_arrives(self, world: World, operator):
        waiting = world.waiting()
        assert rows(operator, waiting)[1:] == [("signal", "approved", "Waiting")]
        factories.signal(world.tenant, waiting.pk, "approved", '{"by": "ann"}')
        assert rows(operator, waiting)[1:] == [
            ("signal", "approved", "Received"),
            ("state", "Waiting to start", "Ready"),
        ]

    def test_canceling_interrupts_a_wait_and_a_replay_carries_the_steps_over(self, world: World, operator):
        workflow = workflows.awaiting_approval(world)
        factories.cancel(world.tenant, workflow.pk)
        assert rows(operator, workflow)[-1] == ("signal", "approved", "Interrupted")
        send(operator, "task.replay", workflow)
        first = operator.get(detail(task(task(workflow.pk).replayed_as))).context["timeline"].rows[0]
        assert (first.name, first.notes, first.bar) == ("reserve stock", ["Carried over from the original task"], None)

    def test_every_attempt_and_step_is_on_exactly_one_page(self, world: World, viewer):
        long = workflows.with_long_history(world, attempts=60, steps=210)
        names = [name for page in range(1, 7) for _kind, name, _status in rows(viewer, long, page=page)]
        assert names == [*(f"Attempt {n}" for n in range(1, 61)), *(f"part {n}" for n in range(1, 211))]
        assert "1–50 of 270" in text(viewer.get(detail(long)))

    def test_the_form_of_an_action_shows_the_end_of_the_timeline(self, world: World, operator):
        long = workflows.with_long_history(world, attempts=1, steps=60)
        page = text(operator.get(address("task.replay", long)))
        assert "part 60" in page and "51–61 of 61" in page

    def test_a_late_report_is_shown_next_to_the_unknown_outcome(self, world: World, operator, viewer):
        offer = world.started()
        factories.lose(offer)
        finish(offer, result='"canary"')
        unknown = task(offer.task.task_id)
        assert rows(viewer, unknown) == [
            ("attempt", "Attempt 1", "Lost"),
            ("state", "Waiting for an operator", "Unknown"),
        ]
        page = text(operator.get(detail(unknown)))
        assert "Reported “Succeeded”" in page and "canary" in page
        assert "canary" not in text(viewer.get(detail(unknown)))

    def test_bars_are_to_scale_and_stay_on_the_axis(self):
        attempt = timeline.Row("attempt", "", "", "", to_datetime(250), to_datetime(500), queued_at=to_datetime(0))
        moment = timeline.Row("step", "", "", "", to_datetime(1000))
        timeline.place([attempt, moment])
        assert (attempt.queued_bar, attempt.bar) == (timeline.Bar("0.00%", "25.00%"), timeline.Bar("25.00%", "25.00%"))
        assert moment.bar == timeline.Bar("99.40%", "0.60%")


class TestChildren:
    def test_all_are_counted_and_listed_with_the_failed_one_first(self, world: World, viewer):
        parent, failed_id = workflows.with_300_children(world)
        page = text(viewer.get(detail(parent)))
        assert "1 of 300 child tasks failed" in page and "shows 10 of 300" in page and failed_id in page
        pages = [listing(viewer, parent, "children", page=number)["rows"] for number in range(1, 7)]
        listed = [row["task"].pk for page_rows in pages for row in page_rows]
        assert listed[0] == failed_id and len(set(listed)) == len(listed) == 300
        assert [row["task"].pk for row in listing(viewer, parent, "children", state="FAILED")["rows"]] == [failed_id]

    def test_each_of_many_generations_links_to_the_next_and_the_previous(self, world: World, viewer):
        root = world.ready()
        chain = workflows.add_children(root, 80, as_chain=True)
        assert chain[0] in text(viewer.get(detail(root)))
        (row,) = listing(viewer, root, "children")["rows"]
        assert (row["task"].pk, row["task"].child_count) == (chain[0], 1)
        page = text(viewer.get(detail(task(chain[74]))))
        assert detail(task(chain[73])) in page and detail(task(chain[75])) in page

    def test_the_number_of_queries_does_not_grow_with_the_children(self, world: World, operator):
        counts = []
        for size in (1, 1, 60):  # The first request fills caches.
            parent = world.ready()
            workflows.add_children(parent, size)
            with CaptureQueriesContext(connection) as captured:
                text(operator.get(detail(parent), {"tab": "children"}))
            counts.append(
                len([query for query in captured if "orbit_child" in query["sql"] or "orbit_task" in query["sql"]])
            )
        assert counts[2] <= counts[1]


def test_logs_and_events_are_paged(world: World, operator, viewer, monkeypatch):
    monkeypatch.setattr("tasks_app.admin.tasks.task_tabs.LOGS_PER_PAGE", 2)
    monkeypatch.setattr("tasks_app.admin.tasks.task_tabs.EVENTS_PER_PAGE", 2)
    long = workflows.with_long_history(world, attempts=25, steps=0)
    logs.append([logs.Lines(one.pk, f"line of {one.number}\n", dropped=7) for one in long.starts.all()])
    oldest = text(operator.get(detail(long), {"tab": "logs", "page": 13}))
    assert "line of 1\n" in oldest and "25–25 of 25" in oldest and "Older lines dropped: 7" in oldest
    assert "line of" not in text(viewer.get(detail(long), {"tab": "logs"}))
    labels = [row[1] for page in (1, 2) for row in listing(viewer, long, "events", page=page)["rows"]]
    assert labels == ["Submitted", "Attempt started", "Failed"]
    assert not listing(viewer, long, "events")["is_pruned"]
    Event.objects.filter(type="ACCEPTED").delete()
    IdempotencyRecord.objects.all().delete()
    assert "have been deleted" in text(viewer.get(detail(long), {"tab": "events"}))


def test_the_address_of_a_deleted_task_says_so(world: World, viewer):
    assert "Perhaps it was deleted" in text(viewer.get(f"/admin/tasks_app/task/{'0' * 32}/change/", follow=True))


def test_no_tab_shows_contents_without_the_permission(world: World, viewer):
    workflow = workflows.awaiting_approval(world)
    for tab in ("timeline", "children", "logs", "events"):
        page = text(viewer.get(detail(workflow), {"tab": tab}))
        assert not [secret for secret in ("120.00", "p-7", "parcel", "it broke") if secret in page]


def test_any_query_string_opens_the_page(world: World, operator):
    workflow = workflows.awaiting_approval(world)
    for tab, value in (
        ("😀\0", "😀\0"),
        ("children", "😀\0"),
        ("children", "-1"),
        ("logs", ""),
        ("events", "9" * 5000),
    ):
        text(operator.get(detail(workflow), {"tab": tab, "page": value, "state": value}))


def test_the_error_comes_with_its_traceback(world: World, operator):
    offer = world.started()
    finish(offer, Report.FAILED, error_details='{"traceback": "File <shop>\\nValueError"}')
    assert "File &lt;shop&gt;\nValueError" in text(operator.get(detail(task(offer.task.task_id))))


def test_retry_and_replay_are_explained_where_both_are_offered(world: World, operator):
    response = operator.get(detail(world.failed_safely()))
    assert response.context["main_action"] == "retry" and 'id="orbit-retry-or-replay"' in text(response)
    assert 'id="orbit-retry-or-replay"' not in text(operator.get(detail(world.failed())))


class TestWholeDocuments:
    def test_a_shortened_document_says_so_and_links_to_all_of_it(self, world: World, operator):
        payload, result = json.dumps({"text": "a, b " * 5000}), json.dumps("r" * 300)
        offer = world.started(payload=payload)
        step(offer, "long", result=result)
        task_id = offer.task.task_id
        page = text(operator.get(detail(task(task_id))))
        assert f"Showing the first 20000 of {len(payload)} characters" in page
        step_address = document_address(task_id, "step", Step.objects.get().pk)
        for link, whole in ((document_address(task_id, "payload"), payload), (step_address, result)):
            assert link in page and text(operator.get(link)) == whole

    def test_it_needs_the_permission_the_tenant_and_the_right_task(self, world: World, operator, viewer):
        own, other = world.half_done(), World(make_tenant()).half_done()
        OperatorTenant.objects.create(user_id=operator.user.pk, application_id=world.tenant.application_id)
        assert viewer.get(document_address(own.pk, "payload")).status_code == 403
        foreign_step = Step.objects.get(task_id=other.pk, name="price").pk
        for link in (
            document_address(other.pk, "payload"),
            document_address(own.pk, "step", foreign_step),
            document_address(own.pk, "step", "😀"),
            document_address(own.pk, "traceparent"),
        ):
            assert operator.get(link).status_code == 404

    def test_a_string_that_is_cut_keeps_its_text(self):
        assert json_viewer.pretty_print('["a, b: {c') == '[\n  "a, b: {c'


def test_lists_learn_what_scheduled_tasks_wait_for_in_one_query(world: World):
    signal = world.waiting()
    sleeper, parent = world.started(), world.started()
    retried = world.started(retry=RetryPolicy(RetryMode.SAFE, 3, 600_000, 600_000, 1))
    finish(retried, Report.FAILED, retryable=True)
    wait(sleeper, until=now() + 600 * SECOND)
    delayed = task(factories.submit_child(world.tenant, parent, delay_ms=600_000))
    wait(parent, children=True)
    tasks = [signal, *(task(offer.task.task_id) for offer in (sleeper, parent, retried)), delayed, world.ready()]
    with CaptureQueriesContext(connection) as captured:
        phrases = reasons.waiting_for(tasks)
    assert len(captured) <= 1
    assert [phrase.split(" 20")[0] for phrase in phrases.values()] == [
        *("Waiting for signal “approved”", "Sleeping until", "Waiting for child tasks", "Retry at", "Starts at")
    ]


def test_a_corrected_signal_names_who_corrected_it(world: World, operator):
    waiting = world.waiting()
    factories.signal(world.tenant, waiting.pk, "approved", '"wrong"')
    finish(world.resumed(), Report.FAILED)
    edits = Edits(signal=SignalCorrection("approved", '"right"'))
    receipt = replays.replay(world.tenant.principal, waiting.pk, key="again", edits=edits, actor=SYSTEM)
    signal = operator.get(detail(task(receipt.task_id))).context["timeline"].rows[0]
    assert (signal.status, signal.result.text, signal.notes) == ("Received", '"right"', [f"Corrected by {SYSTEM.name}"])


def test_no_filter_or_table_calls_a_waiting_task_only_scheduled(world: World, operator):
    plan = world.plan()
    send(operator, "plan.trigger", plan)
    offer = factories.run_one(world.tenant, handlers=[Task.objects.get().handler.handler])
    wait(offer, "approved")
    for place in (detail(plan), url("bulk", "cancel"), f"{detail(task(offer.task.task_id))}?tab=events"):
        states = re.findall(r'orbit-state-scheduled"[^>]*>([^<]*)', text(operator.get(place)))
        assert states and set(states) <= {"Waiting", "Scheduled or waiting"}, place
    listing = operator.get(url("task_changelist"), {"state__exact": "SCHEDULED"}).context["cl"]
    assert [value for _title, value, _address in listing.active_filters] == ["Scheduled or waiting"]
