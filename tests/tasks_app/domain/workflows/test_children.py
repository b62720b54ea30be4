"""Parents that wait for their children: none comes back too early, and none waits for ever."""

import threading
from collections.abc import Iterator, Sequence
from functools import partial
from types import SimpleNamespace

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from tasks_app.contract.rulings import Report
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.controls import replays
from tasks_app.domain.core.attempts import attempts
from tasks_app.domain.core.claims.claims import Offer
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.queries import task_lists, wait_reasons
from tasks_app.domain.queries.task_filters import TaskFilter
from tasks_app.domain.workflows import children
from tasks_app.domain.workflows.children import ParentWaker
from tasks_app.domain.workflows.trees import Cancel, Scope, cancel_task
from tasks_app.rules.attempt_items import Answer, Wait
from tasks_app.runtime import hints
from tasks_app.states import TaskState
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import beside, together
from tests.tasks_app.factories import SAFE_AT_ONCE, Tenant


@pytest.fixture
def parents(database: None) -> Iterator[ParentWaker]:
    """What the maintenance of a node runs; it has begun to listen."""
    made = ParentWaker()
    made.step()
    yield made
    hints._listeners.clear()


def family(tenant: Tenant, count: int) -> tuple[str, Sequence[Offer]]:
    """A task that waits for its children, and the children, all running."""
    parent = f.running(tenant, retry=SAFE_AT_ONCE)
    f.submit_many(tenant, count, **f.child_of(parent))
    running = f.run_all(tenant, count)
    assert f.wait(parent, children=True).state is TaskState.SCHEDULED
    return parent.task.task_id, running


def families(tenant: Tenant, count: int) -> list[tuple[Offer, Offer]]:
    """The two running children of each of so many waiting parents."""
    f.submit_many(tenant, count, retry=SAFE_AT_ONCE)
    parents = f.run_all(tenant, count)
    f.submit_together(tenant, *[f.child_of(parent) for parent in parents] * 2)
    running = f.run_all(tenant, 2 * count)
    attempts.move([f.report_of(one, Report.WAITING, wait=Wait(children=True)) for one in parents])
    return list(zip(running[:count], running[count:], strict=True))


@pytest.mark.smoke
def test_a_parent_comes_back_with_the_last_child_however_it_ended(tenant: Tenant, parents: ParentWaker):
    parent_id, (first, second, third) = family(tenant, 3)
    f.finish(second)
    f.finish(first, Report.FAILED)
    assert parents.wakeup.is_set()
    parents.step()
    assert f.state(parent_id) is TaskState.SCHEDULED
    f.finish(third)
    parents.step()
    assert f.state(parent_id) is TaskState.READY


@pytest.mark.parametrize("end", ["canceled", "expired"])
def test_a_child_that_never_ran_has_ended_too(tenant: Tenant, parents: ParentWaker, end: str):
    parent = f.running(tenant, retry=SAFE_AT_ONCE)
    child_id = f.submit_child(tenant, parent, expires_in_ms=60_000)
    f.wait(parent, children=True)
    if end == "canceled":
        f.cancel(tenant, child_id)
    else:
        f.expire(child_id)
    parents.step()
    assert f.state(parent) is TaskState.READY


def test_children_that_ended_before_the_wait_count(tenant: Tenant):
    parent = f.running(tenant, retry=SAFE_AT_ONCE)
    f.submit_child(tenant, parent)
    f.finish(f.run_one(tenant))
    assert f.wait(parent, children=True).state is TaskState.READY


def test_a_sweep_finds_the_parent_after_a_missed_notification(tenant: Tenant):
    parent_id, running = family(tenant, 2)
    for offer in running:
        f.finish(offer)
    deaf = ParentWaker()
    deaf.step()
    deaf.step()
    assert f.state(parent_id) is TaskState.READY


def test_an_unknown_child_keeps_its_parent_waiting_and_is_named(tenant: Tenant, parents: ParentWaker):
    parent_id, (first, second) = family(tenant, 2)
    f.finish(first)
    f.finish(second, Report.UNKNOWN, error_code="X", error_message="x")
    parents.step()
    why = wait_reasons.explain(parent_id)
    assert why is not None and why.reason is wait_reasons.Reason.WAITS
    assert why.detail == {"children_left": 1, "unknown_children": [second.task.task_id]}
    f.reconcile(tenant, second, Decision.SUCCEEDED)
    parents.step()
    assert f.state(parent_id) is TaskState.READY


def test_a_replayed_child_is_a_child_of_the_same_parent(tenant: Tenant, parents: ParentWaker):
    parent_id, (first, second) = family(tenant, 2)
    f.finish(first, Report.FAILED)
    again = replays.replay(tenant.principal, first.task.task_id, key="again").task_id
    f.finish(second)
    parents.step()
    assert f.state(parent_id) is TaskState.SCHEDULED
    found, _ = task_lists.page(tenant.principal, TaskFilter(parent_task_id=parent_id), limit=10, before=None)
    assert [task.task_id for task in found] == [again, second.task.task_id, first.task.task_id]
    f.finish(f.run_one(tenant))
    parents.step()
    assert f.state(parent_id) is TaskState.READY


def test_a_child_is_replayed_without_a_parent_once_that_has_ended(tenant: Tenant):
    parent = f.running(tenant, retry=SAFE_AT_ONCE)
    f.submit_child(tenant, parent)
    child = f.run_one(tenant)
    f.finish(child, Report.FAILED)
    f.finish(parent)
    again = replays.replay(tenant.principal, child.task.task_id, key="again").task_id
    assert f.row(again).parent_task_id is None


def test_the_end_of_a_child_takes_no_more_statements_than_any_other(tenant: Tenant, parents: ParentWaker):
    _, (child, _) = family(tenant, 2)
    counts = []
    for offer in (f.running(tenant), child):
        with CaptureQueriesContext(connection) as queries:
            f.finish(offer)
        counts.append(len(queries))
    assert counts[0] == counts[1]


def test_a_child_that_ends_before_the_newest_one_leaves_its_parent_alone(tenant: Tenant, parents: ParentWaker):
    _, (first, *_) = family(tenant, 3)
    f.finish(first)
    with CaptureQueriesContext(connection) as queries:
        parents.step()
    assert not [query["sql"] for query in queries if "UPDATE" in query["sql"]], "neither locked nor written"


def test_a_family_is_canceled_and_an_unknown_member_keeps_its_state(tenant: Tenant):
    parent_id, (unknown, running) = family(tenant, 2)
    grandchild = f.submit_child(tenant, running)
    f.finish(unknown, Report.UNKNOWN, error_code="X", error_message="x")
    revision = f.row(parent_id).revision
    canceled = cancel_task(tenant.principal, parent_id, Cancel(SYSTEM, scope=Scope.CHILDREN, revision=revision))
    assert canceled.descendants == 3
    assert [f.state(task_id) for task_id in (parent_id, grandchild)] == [TaskState.CANCELED] * 2
    assert f.row(running).cancel_requested_at is not None
    assert f.state(unknown) is TaskState.UNKNOWN


def test_a_family_is_canceled_without_its_task_out_of_scope(tenant: Tenant):
    parent_id, (running,) = family(tenant, 1)
    outside = f.submit_child(tenant, running, queue_id=tenant.queue())
    narrow = f.make_credential(tenant, queue_ids=[tenant.queue_id])
    done = cancel_task(narrow, parent_id, Cancel(SYSTEM, scope=Scope.CHILDREN, revision=f.row(parent_id).revision))
    assert (done.refused_ids, f.state(parent_id), f.state(outside)) == ([outside], TaskState.CANCELED, TaskState.READY)


@pytest.mark.server_only("on SQLite one writer is let in at a time")
def test_two_last_children_that_end_at_the_same_moment_bring_the_parent_back(
    tenant: Tenant, parents: ParentWaker, monkeypatch: pytest.MonkeyPatch
):
    """200 times: each child ends in a thread of its own, and a third looks after the parents all the while. The sweep
    is not needed: it would hide a parent that nobody was told of."""
    parents._overdue = list
    monkeypatch.setattr(children, "HINT_BATCH_SECONDS", 0)
    couples, ready, over = families(tenant, 200), threading.Barrier(2), threading.Event()

    def finish(which: int) -> None:
        for couple in couples:
            ready.wait(30)
            assert f.finish(couple[which]).answer is Answer.COMMITTED

    def look() -> None:
        while not over.is_set():
            if parents.wakeup.wait(0.01):
                parents.wakeup.clear()
                parents.step()

    looking = beside(look)
    outcomes = together([partial(finish, 0), partial(finish, 1)])
    over.set()
    assert (outcomes, looking.result()) == ([None, None], None)
    parents.step()
    assert f.rows_of("orbit_task", "state = 'SCHEDULED'") == []


def test_only_a_hint_that_follows_another_waits_for_its_batch(tenant: Tenant, parents: ParentWaker, monkeypatch):
    pauses: list[float] = []
    monkeypatch.setattr(children, "time", SimpleNamespace(monotonic=lambda: 1000.0, sleep=pauses.append))
    _, running = family(tenant, 2)

    for offer in running:
        f.finish(offer)
        parents.step()

    assert pauses == [0, pytest.approx(children.HINT_BATCH_SECONDS)]
