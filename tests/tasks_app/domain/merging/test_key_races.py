"""Concurrent calls with one idempotency key get the answers that they would get one after another."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from tasks_app.databases.transactions import Tx
from tasks_app.domain.controls import bulk_replay, replays
from tasks_app.domain.core.submission import submission
from tasks_app.domain.plans.firing import trigger
from tasks_app.errors import IdempotencyConflict
from tasks_app.states import TaskState
from tests.support.domain.plans import make
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import await_lock_wait, beside, holding, together
from tests.tasks_app.factories import Tenant

CALLERS = 10
ROW_LOCKS = pytest.mark.server_only("SQLite has one writer at a time")


def at_once(call: Callable[[], Any]) -> list[Any]:
    answers = together([call] * CALLERS)
    assert [answer for answer in answers if isinstance(answer, BaseException)] == []
    return answers


def conflicts(answers: list[Any]) -> int:
    """How many calls were refused. Each refusal must be an idempotency conflict."""
    refusals = [answer for answer in answers if isinstance(answer, BaseException)]
    assert all(isinstance(refusal, IdempotencyConflict) for refusal in refusals), refusals
    return len(refusals)


def failed_tasks(tenant: Tenant, count: int) -> list[str]:
    return [f.id_of(f.in_state(tenant, TaskState.FAILED)) for _ in range(count)]


def test_one_signal_sent_many_times_at_once_is_recorded_once(tenant: Tenant):
    task_id = f.submit(tenant)
    at_once(partial(f.signal, tenant, task_id, "approved", key="k"))
    assert f.events_of(task_id).count("SIGNALED") == 1


def test_one_key_for_different_signals_at_once_records_one(tenant: Tenant):
    task_ids = f.submit_many(tenant, 3)
    calls = [partial(f.signal, tenant, one, "go", payload, key="k") for one in task_ids for payload in "123"]
    assert conflicts(together(calls)) == len(calls) - 1
    assert len(f.rows_of("orbit_step")) == 1


def test_submits_of_one_key_share_the_last_place_in_a_queue(tenant: Tenant):
    f.change_queue(tenant, max_unfinished=1)
    answers = at_once(partial(f.accept, tenant, key="k"))
    assert len({answer.receipt.task_id for answer in answers}) == 1
    assert [answer.receipt.deduplicated for answer in answers].count(False) == 1


def test_one_key_for_different_queues_at_once_accepts_one_task(tenant: Tenant):
    calls = [partial(f.accept, tenant, key="k", queue_id=tenant.queue()) for _ in range(5)]
    assert conflicts(together(calls)) == 4
    assert len(f.rows_of("orbit_task")) == 1


def test_one_batch_sent_many_times_at_once_gets_the_same_receipts(tenant: Tenant):
    f.change_queue(tenant, max_unfinished=4)
    items = [f.submission_of(tenant, f"k{number}") for number in range(4)]
    answers = at_once(partial(submission.accept_all, tenant.principal, items, is_over=lambda: False))
    assert {item.verdict for answer in answers for item in answer} == {submission.Verdict.ACCEPTED}
    assert len({tuple(item.receipt.task_id for item in answer) for answer in answers}) == 1


def test_one_replay_sent_many_times_at_once_makes_one_task(tenant: Tenant):
    (source,) = failed_tasks(tenant, 1)
    f.change_queue(tenant, max_unfinished=1)
    receipts = at_once(partial(replays.replay, tenant.principal, source, key="k"))
    assert {receipt.task_id for receipt in receipts} == {f.row(source).replayed_as}


def test_one_key_for_replays_of_different_tasks_at_once_replays_one(tenant: Tenant):
    sources = failed_tasks(tenant, 4)
    assert conflicts(together([partial(replays.replay, tenant.principal, one, key="k") for one in sources])) == 3
    assert [f.row(source).replayed_as for source in sources].count(None) == 3


def test_one_bulk_replay_sent_many_times_at_once_gets_the_same_receipts(tenant: Tenant):
    sources = failed_tasks(tenant, 3)
    f.change_queue(tenant, max_unfinished=3)
    order = bulk_replay.ReplayCriteria(tenant.queue_id)
    answers = at_once(partial(bulk_replay.replay_many, tenant.principal, order, key="k", is_over=lambda: False))
    expected = [(source, f.row(source).replayed_as) for source in sources]
    for answer in answers:
        assert [(item.source_task_id, item.result.receipt.task_id) for item in answer] == expected


def test_one_key_for_bulk_replays_of_different_queues_at_once_selects_once(tenant: Tenant):
    replay = partial(bulk_replay.replay_many, tenant.principal, key="k", is_over=lambda: False)
    assert conflicts(together([partial(replay, bulk_replay.ReplayCriteria(tenant.queue())) for _ in range(4)])) == 3


def test_one_trigger_sent_many_times_at_once_fires_once(tenant: Tenant):
    plan = make(tenant)
    f.change_queue(tenant, max_unfinished=1)
    answers = at_once(partial(trigger, tenant.principal, plan.plan_id, key="k"))
    (firing,) = f.rows_of("orbit_plan_firing")
    assert {answer.receipt.task_id for answer in answers} == {firing.task_id}


def test_one_key_for_triggers_of_different_plans_at_once_fires_one(tenant: Tenant):
    plan_ids = [make(tenant, name).plan_id for name in "abcd"]
    assert conflicts(together([partial(trigger, tenant.principal, one, key="k") for one in plan_ids])) == 3
    assert len(f.rows_of("orbit_plan_firing")) == 1


def test_one_cancel_sent_many_times_at_once_cancels_once(tenant: Tenant):
    task_id = f.submit(tenant)
    rows = at_once(partial(f.cancel, tenant, task_id, revision=1))
    assert {(row.state, row.revision) for row in rows} == {(TaskState.CANCELED, 2)}


@ROW_LOCKS
def test_a_submit_gets_the_receipt_of_its_key_that_filled_the_queue_between_two_reads(
    tenant: Tenant, monkeypatch: pytest.MonkeyPatch
):
    f.change_queue(tenant, max_unfinished=1)
    send_together, first = Tx._read, []

    def let_the_other_call_commit_after_the_keys_are_read(tx: Tx, queries: Any) -> list[Any]:
        monkeypatch.setattr(Tx, "_read", send_together)
        results = []
        for sql, params in queries:
            results.append(tx.rows(sql, params))
            if "orbit_idempotency_record" in sql:
                first.append(beside(partial(f.submit, tenant, key="k")).result())
        return results

    monkeypatch.setattr(Tx, "_read", let_the_other_call_commit_after_the_keys_are_read)
    receipt = f.accept(tenant, key="k").receipt
    assert ([receipt.task_id], receipt.deduplicated) == (first, True)


@ROW_LOCKS
def test_one_key_for_different_replays_of_one_task_at_once_is_a_conflict(tenant: Tenant):
    (source,) = failed_tasks(tenant, 1)
    replay = partial(replays.replay, tenant.principal, source, key="k")
    with holding("orbit_task", "task_id = %s", [source]):
        calls = [beside(partial(replay, priority=priority)) for priority in (1, 2)]
        await_lock_wait(at_least=2)
    assert conflicts([call.outcome() for call in calls]) == 1
