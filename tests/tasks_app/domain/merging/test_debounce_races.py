"""Debounced submits that race with each other, with workers and with a lost connection."""

from functools import partial

import pytest

from tasks_app.domain.core.submission import group_commit
from tasks_app.rules.attempt_items import Answer
from tasks_app.rules.submission_request import Debounce
from tasks_app.states import TaskState
from tests.support.database_proxy import DatabaseProxy, Loss, When
from tests.support.domain.debounce import MINUTE, debounced, ready, successors
from tests.support.domain.submissions import SERVER, accept, kinds, while_one_is_under_way
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import await_lock_wait, beside, holding, together
from tests.tasks_app.conftest import Points
from tests.tasks_app.factories import Tenant

ROW_LOCKS = pytest.mark.server_only("SQLite admits one writer at a time")


def assert_one_chain(task_ids: list[str]) -> None:
    """Each task was replaced by another one of them, except the last, which still waits."""
    tasks = {task_id: f.row(task_id) for task_id in task_ids}
    (current,) = tasks.keys() - {task.superseded_by for task in tasks.values()}
    for _ in task_ids[1:]:
        assert tasks[current].state is TaskState.CANCELED
        assert tasks[current].created_at <= tasks[current].finished_at
        current = tasks[current].superseded_by
    assert (tasks[current].state, tasks[current].superseded_by) == (TaskState.SCHEDULED, None)


@pytest.mark.parametrize("max_unfinished", [None, 1], ids=["room for all", "room for one"])
def test_of_concurrent_submits_exactly_one_remains(tenant: Tenant, max_unfinished: int | None):
    f.change_queue(tenant, max_unfinished=max_unfinished)
    outcomes = together([lambda: f.accept(tenant, debounce=MINUTE)] * 12)
    assert kinds(outcomes) == {"new": 12}
    assert_one_chain([outcome.receipt.task_id for outcome in outcomes])


def test_concurrent_repeats_of_one_submit_replace_once(tenant: Tenant):
    old = debounced(tenant)
    outcomes = together([lambda: f.accept(tenant, key="k", debounce=MINUTE)] * 8)
    assert kinds(outcomes) == {"new": 1, "repeated": 7}
    assert_one_chain([old, *{outcome.receipt.task_id for outcome in outcomes}])


def test_concurrent_batches_with_the_same_bursts_in_opposite_order_leave_one_task_of_each(tenant: Tenant):
    items = [{"debounce": Debounce(key, 60_000)} for key in "abc"]
    batches = together([partial(f.submit_together, tenant, *items[::step]) for step in (1, -1) * 3])
    in_order = [batch[::step] for batch, step in zip(batches, (1, -1) * 3, strict=True)]
    for burst in zip(*in_order, strict=True):
        assert_one_chain(list(burst))


def test_gathered_submits_of_one_burst_share_a_transaction(
    tenant: Tenant, points: Points, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(group_commit, "_patience", group_commit.Patience(60.0))
    submits = [partial(accept, tenant, f"k-{n}", debounce=MINUTE) for n in range(3)]
    receipts = [actor.result().receipt for actor in while_one_is_under_way(tenant, points, submits)[1:]]
    first, second, last = (receipt.task_id for receipt in receipts)
    assert successors(first, second, last) == [second, last, None]
    assert len({receipt.created_at for receipt in receipts}) == 1


@ROW_LOCKS
def test_a_submit_waits_for_a_start_and_then_keeps_the_task(tenant: Tenant, points: Points):
    old = ready(tenant)
    offer = f.claim_one(tenant)
    starting, resume = points.pause("start.before_commit", lambda: f.start(tenant, offer))
    submitting = beside(lambda: debounced(tenant))
    await_lock_wait()
    resume()
    assert starting.result().answer is Answer.STARTED
    assert (f.state(submitting.result()), f.state(old)) == (TaskState.SCHEDULED, TaskState.RUNNING)


@ROW_LOCKS
def test_a_submit_waits_for_a_claim_and_then_replaces_the_reserved_task(tenant: Tenant, points: Points):
    old = ready(tenant)
    claiming, resume = points.pause("claim.before_commit", lambda: f.claim_one(tenant))
    submitting = beside(lambda: debounced(tenant))
    await_lock_wait()
    resume()
    offer, new = claiming.result(), submitting.result()
    assert successors(old) == [new]
    assert f.start(tenant, offer).answer is not Answer.STARTED


@ROW_LOCKS
def test_a_task_that_is_being_replaced_cannot_be_claimed(tenant: Tenant, points: Points):
    old = ready(tenant)
    submitting, resume = points.pause("accept.before_commit", lambda: debounced(tenant))
    claimed = f.claim_ids(tenant)
    resume()
    new = submitting.result()
    assert (claimed, successors(old)) == ([], [new])


@ROW_LOCKS
def test_a_locked_burst_delays_no_other(tenant: Tenant):
    busy, old = debounced(tenant, Debounce("busy", 60_000)), debounced(tenant)
    (burst,) = f.rows_of("orbit_burst", "task_id = %s", [busy])
    with holding("orbit_burst", "burst_id = %s", [burst.burst_id]):
        new, _ = f.submit_together(tenant, {"debounce": MINUTE}, {"debounce": Debounce("third", 60_000)})
    assert successors(old) == [new]


@SERVER
@pytest.mark.parametrize("when", When)
def test_a_submit_whose_commit_gets_no_reply_replaces_once(tenant: Tenant, proxy: DatabaseProxy, when: When):
    old = debounced(tenant)
    proxy.lose(Loss(when))
    receipt = f.accept(tenant, debounce=MINUTE).receipt
    assert receipt.deduplicated is (when is When.AFTER)
    assert len(f.rows_of("orbit_task")) == 2
    assert_one_chain([old, receipt.task_id])
