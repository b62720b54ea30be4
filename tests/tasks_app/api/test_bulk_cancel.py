"""`POST /v1/tasks:cancel`: canceling many tasks."""

from typing import Any

import pytest

from tasks_app.api.views import cancel_views
from tasks_app.contract.rulings import Report
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.controls import bulk_actions, bulk_cancellation
from tasks_app.domain.queries import task_lists
from tasks_app.domain.queries.task_filters import TaskFilter
from tasks_app.domain.workflows import children, trees
from tasks_app.domain.workflows.trees import Cancel, Outcome, Scope, cancel_tasks
from tasks_app.models import AuditEntry, Task
from tasks_app.states import Action, TaskState
from tests.support.in_turn import in_turn
from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import ABSENT, Caller, task_body
from tests.tasks_app.factories import Tenant

PATH = "/v1/tasks:cancel"


def cancel(caller: Caller, **body: Any) -> dict[str, Any]:
    return caller.post(PATH, body).expect(200).data


def all_pages(caller: Caller, **body: Any) -> list[dict[str, Any]]:
    pages = [cancel(caller, **body)]
    while pages[-1]["next_cursor"] is not None:
        pages.append(cancel(caller, **body, cursor=pages[-1]["next_cursor"]))
    return pages


def canceled() -> set[str]:
    return set(Task.objects.filter(state="CANCELED").values_list("task_id", flat=True))


def started(tenant: Tenant, **fields: Any) -> Any:
    f.submit(tenant, **fields)
    return f.run_one(tenant)


def waiting_parent(tenant: Tenant, count: int, **child_fields: Any) -> tuple[str, list[str]]:
    offer = started(tenant)
    child_ids = [f.submit_child(tenant, offer, handler="child", **child_fields) for _ in range(count)]
    f.wait(offer, children=True)
    return f.id_of(offer), child_ids


@pytest.mark.smoke
def test_queued_tasks_are_canceled_and_running_ones_are_asked_to_stop(caller: Caller, tenant: Tenant):
    f.lose(unknown := started(tenant))
    f.finish(started(tenant), Report.SUCCEEDED)
    running = started(tenant)
    queued = {f.submit(tenant), f.submit(tenant, delay_ms=60_000)}
    f.submit(f.make_tenant())

    result = cancel(caller, all=True, reason="bad import")

    assert (result["matched"], result["canceled"], result["cancel_requested"]) == (4, 2, 2)
    assert canceled() == queued and result["next_cursor"] is None
    assert f.row(running).cancel_requested_at is not None and f.row(unknown).state == "UNKNOWN"
    entries = AuditEntry.objects.filter(action="task.cancel", reason="bad import")
    assert {entry.object_id for entry in entries} == {*queued, f.id_of(running), f.id_of(unknown)}


def test_each_filter_selects_only_its_tasks(caller: Caller, tenant: Tenant):
    _, (child,) = waiting_parent(tenant, 1)
    other_queue = f.make_queue(tenant)
    f.submit(tenant)
    cases = [
        ({"parent_task_id": Task.objects.get(pk=child).parent_task_id}, child),
        ({"queue_id": other_queue}, f.submit(tenant, queue_id=other_queue)),
        ({"handler": "export"}, f.submit(tenant, handler="export")),
        ({"priority": 7}, f.submit(tenant, priority=7)),
        ({"resource_key": "disk"}, f.submit(tenant, resource_key="disk")),
        ({"states": ["SCHEDULED"], "priority": 2}, f.submit(tenant, priority=2, delay_ms=60_000)),
    ]
    f.submit(tenant, priority=2)
    for body, task_id in cases:
        before = canceled()
        assert cancel(caller, **body)["matched"] == 1
        assert canceled() - before == {task_id}


@pytest.mark.parametrize("is_scoped", [False, True])
def test_the_cursor_covers_every_match_and_no_later_task(tenant: Tenant, monkeypatch, is_scoped: bool):
    caller = Caller.of(tenant, queue_ids=[tenant.queue_id] if is_scoped else None)
    monkeypatch.setattr(bulk_cancellation, "PAGE_TASKS_MAX", 2)
    monkeypatch.setattr(task_lists, "LIST_SCAN_ROWS", 3)
    monkeypatch.setattr(task_lists, "LIST_SECONDS_MAX", 0)
    task_ids = f.submit_together(tenant, *[{"priority": int(n % 3 == 0)} for n in range(15)])
    first = cancel(caller, priority=1)
    assert canceled() == {task_ids[0]}
    f.submit(tenant, priority=1)

    cursor, count = first["next_cursor"], first["canceled"]
    while cursor is not None:
        page = cancel(caller, priority=1, cursor=cursor)
        cursor, count = page["next_cursor"], count + page["canceled"]

    assert canceled() == set(task_ids[::3]) and count == 5


def test_a_request_that_runs_out_of_time_continues_where_it_stopped(caller: Caller, tenant: Tenant, monkeypatch):
    monkeypatch.setattr(cancel_views, "WORK_SECONDS", 0)
    monkeypatch.setattr(bulk_actions, "TRANSACTION_TASKS_MAX", 2)
    task_ids = f.submit_many(tenant, 5)
    assert [page["canceled"] for page in all_pages(caller, all=True)] == [2, 2, 1]
    assert canceled() == set(task_ids)


def test_a_dry_run_counts_and_its_cursor_cannot_continue_a_real_run(caller: Caller, tenant: Tenant, monkeypatch):
    monkeypatch.setattr(bulk_cancellation, "COUNTED_TASKS_MAX", 2)
    f.submit_many(tenant, 3)
    pages = all_pages(caller, all=True, dry_run=True)
    assert [page["matched"] for page in pages] == [2, 1]
    assert caller.post(PATH, {"all": True, "cursor": pages[0]["next_cursor"]}).expect(400).fields == ["cursor"]
    assert not canceled()


@pytest.mark.parametrize("with_children", [False, True])
def test_children_are_canceled_only_on_request(caller: Caller, tenant: Tenant, with_children: bool):
    parent, child_ids = waiting_parent(tenant, 2)
    result = cancel(caller, states=["SCHEDULED"], children=with_children)
    assert canceled() == ({parent, *child_ids} if with_children else {parent})
    assert (result["canceled"], result["children_canceled"]) == (1, 2 if with_children else 0)


def test_the_parts_of_a_flow_are_always_canceled(caller: Caller, tenant: Tenant, monkeypatch):
    parent, child_ids = waiting_parent(tenant, 2)
    monkeypatch.setattr(children, "FLOW_HANDLER", Task.objects.get(pk=parent).handler.handler)
    assert cancel(caller, states=["SCHEDULED"])["children_canceled"] == 2
    assert canceled() == {parent, *child_ids}


def test_repeating_an_interrupted_request_reaches_the_remaining_children(caller: Caller, tenant: Tenant, monkeypatch):
    parent, child_ids = waiting_parent(tenant, 3)
    monkeypatch.setattr(trees, "BATCH_TASKS_MAX", 1)
    transactions = [trees.run_idempotent_transaction] * 2  # the third transaction raises IndexError
    with monkeypatch.context() as patched, pytest.raises(IndexError):
        patched.setattr(trees, "run_idempotent_transaction", lambda work: transactions.pop()(work))
        wanted, options = TaskFilter(states=[TaskState.SCHEDULED]), Cancel(SYSTEM, scope=Scope.CHILDREN)
        bulk_cancellation.cancel_page(tenant.principal, wanted, options, bulk_cancellation.Position(), is_over=bool)
    assert len(canceled()) == 1

    assert cancel(caller, states=["SCHEDULED"], children=True)["children_canceled"] == 2
    assert canceled() == {parent, *child_ids}


def test_a_task_that_started_after_it_was_selected_is_spared_with_its_children(tenant: Tenant):
    alone, parent = started(tenant), started(tenant)
    f.submit_child(tenant, parent)
    order = Cancel(SYSTEM, scope=Scope.CHILDREN, stops_running=False)
    with f.nothing_changes():
        done = cancel_tasks(tenant.principal, {f.id_of(alone): order, f.id_of(parent): order})
    assert list(done.outcomes.values()) == [Outcome.SKIPPED] * 2


def test_a_scoped_credential_cancels_nothing_outside_its_queues(tenant: Tenant):
    other_queue = f.make_queue(tenant)
    parent, children = waiting_parent(tenant, 1, queue_id=other_queue)
    own = f.submit(tenant)
    caller = Caller.of(tenant, queue_ids=[tenant.queue_id])

    result = cancel(caller, all=True, children=True)

    assert canceled() == {own, parent} and result["refused"] == children
    caller.post(PATH, {"queue_id": other_queue}).expect(403)
    caller.post(PATH, {"queue_id": ABSENT}).expect(404)


@in_turn(
    ("body", "field"),
    [
        ({}, "all"),
        ({"all": False, "children": True}, "all"),
        ({"states": []}, "states"),
        ({"states": ["FAILED"]}, "states[0]"),
        ({"handler": ""}, "handler"),
        ({"handler": None}, "handler"),
        ({"resource_key": "a\0"}, "resource_key"),
        ({"priority": 10}, "priority"),
        ({"created_to": "yesterday"}, "created_to"),
        ({"queues": "mail"}, "queues"),
        ({"all": True, "cursor": "😀"}, "cursor"),
    ],
)
def test_an_invalid_filter_cancels_nothing(caller: Caller, tenant: Tenant, body: dict[str, Any], field: str):
    f.submit(tenant)
    assert caller.post(PATH, body).expect(400).fields == [field]
    assert not canceled()


@in_turn("is_dry_run", [False, True])
def test_a_credential_that_cannot_list_tasks_can_neither_cancel_nor_count_them(tenant: Tenant, is_dry_run: bool):
    f.submit(tenant)
    caller = Caller.of(tenant, actions=[action for action in Action if action is not Action.TASKS_READ])
    with f.nothing_changes():
        answer = caller.post(PATH, {"all": True, "dry_run": is_dry_run}).expect(403, "PERMISSION_DENIED")
    assert answer.error["details"][0]["action"] == "tasks:read"


def relay(caller: Caller, queue_ids: list[str], header: str, from_acceptance: str | None = None):
    items = [
        {"idempotency_key": f"relayed-{index}", "task": task_body(queue_id)} for index, queue_id in enumerate(queue_ids)
    ]
    exempt = {} if from_acceptance is None else {"Orbit-From-Acceptance": from_acceptance}
    return caller.post("/v1/tasks:batch", {"items": items}, headers={"Orbit-Enqueued": header, **exempt})


@pytest.mark.parametrize("clock_error_hours", [-1, 1])
def test_relayed_tasks_are_canceled_within_the_scope_whatever_the_relays_clock(tenant: Tenant, clock_error_hours: int):
    hour = 3600 * 10**6
    cancel(Caller.of(tenant, queue_ids=[tenant.queue_id]), all=True)
    now = database_now_us() + clock_error_hours * hour
    queue_ids = [tenant.queue_id, f.make_queue(tenant), tenant.queue_id]

    answer = relay(Caller.of(tenant), queue_ids, f"{now},{now - hour // 2},{now - hour // 2},{now}").expect(200)

    assert [item["receipt"]["task_id"] in canceled() for item in answer.data["items"]] == [True, False, False]


def test_malformed_enqueue_times_are_refused(tenant: Tenant):
    for header in ("1", "1,2,3", "1,-2", "1,soon", f"1,{10**19}"):
        relay(Caller.of(tenant), [tenant.queue_id], header).expect(400)
    for indexes in ("1", "-1", "0,", "all"):
        assert relay(Caller.of(tenant), [tenant.queue_id], "1,1", indexes).expect(400).fields == [
            "Orbit-From-Acceptance"
        ]


def test_a_cancel_covers_an_item_whose_periods_count_from_acceptance(caller: Caller, tenant: Tenant):
    cancel(caller, all=True)

    (item,) = relay(caller, [tenant.queue_id], f"{database_now_us()},{10**15}", "0").expect(200).data["items"]

    assert item["receipt"]["task_id"] in canceled()
