"""The tasks that wait in a sequence hold nothing that its head needs."""

import pytest

from tasks_app.contract.rulings import Report
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.core.submission import submission
from tasks_app.errors import Exhausted, FailedPrecondition
from tasks_app.models import Task
from tasks_app.states import TaskState as S
from tests.support.domain.consistency import assert_sound
from tests.support.domain.dead_letters import replay, undo
from tests.tasks_app import factories as f

K = {"sequence_key": "k"}
UNIQUE = {"unique_key": "u", **K}
LIMITS = pytest.mark.parametrize("limit", [f.change_queue, f.set_quotas])


def start_all(tenant):
    Task.objects.filter(visible_at__isnull=False).update(visible_at=f.now())
    f.sweep()
    return f.run_all(tenant, 10)


def drain(tenant):
    """Runs every task that can run, and returns their IDs. No two may be claimable at once."""
    started = []
    while offers := start_all(tenant):
        (offer,) = offers
        started.append(f.id_of(offer))
        f.finish(offer)
    assert_sound()
    return started


def test_a_failed_head_is_replayed_although_the_task_behind_it_has_its_unique_key(tenant):
    head, behind = f.in_state(tenant, S.FAILED, **UNIQUE), f.submit(tenant, **UNIQUE)
    replayed = replay(tenant, head)
    assert f.submit(tenant, **UNIQUE) == behind
    assert drain(tenant) == [replayed, behind]


def test_the_key_is_borrowed_again_after_an_undo_and_after_another_failure(tenant):
    head, behind = f.in_state(tenant, S.FAILED, **UNIQUE), f.submit(tenant, **UNIQUE)
    replay(tenant, head)
    undo(tenant, head)
    second = replay(tenant, head)
    f.finish(f.run_one(tenant), Report.FAILED)
    third = replay(tenant, second)
    assert drain(tenant) == [third, behind]


def test_the_replay_holds_the_key_once_the_waiting_task_is_canceled(tenant):
    head, behind = f.in_state(tenant, S.FAILED, **UNIQUE), f.submit(tenant, **UNIQUE)
    replayed = replay(tenant, head)
    f.cancel(tenant, behind)
    assert f.submit(tenant, unique_key="u") == replayed


def test_two_halted_sequences_that_hold_each_others_keys_continue_without_overlap(tenant):
    first = f.in_state(tenant, S.FAILED, sequence_key="a", unique_key="u")
    second = f.in_state(tenant, S.FAILED, sequence_key="b", unique_key="v")
    with_v = f.submit(tenant, sequence_key="a", unique_key="v")
    with_u = f.submit(tenant, sequence_key="b", unique_key="u")
    replay(tenant, first)
    slow = f.run_one(tenant)

    replayed = replay(tenant, second)
    assert drain(tenant) == [replayed]
    f.finish(slow)
    assert {f.id_of(offer) for offer in start_all(tenant)} == {with_u, with_v}


def test_a_key_is_not_borrowed_from_a_task_that_can_run_or_by_two_replays(tenant):
    first, second = (f.in_state(tenant, S.FAILED, sequence_key=key, unique_key="u") for key in "ab")
    free = f.submit(tenant, unique_key="u")
    with f.refused(FailedPrecondition, "same unique key"):
        replay(tenant, first)
    assert drain(tenant) == [free]

    f.submit(tenant, sequence_key="b", unique_key="u")
    replay(tenant, first)
    with f.refused(FailedPrecondition, "same unique key"):
        replay(tenant, second)


@LIMITS
def test_the_descendants_of_a_head_get_the_room_that_the_waiting_tasks_take(tenant, limit):
    head, waiting = f.running(tenant, **K), f.submit_many(tenant, 2, **K)
    limit(tenant, max_unfinished=3)
    child = f.running(tenant, **f.child_of(head))
    grandchild = f.running(tenant, **f.child_of(child))
    for fields in (f.child_of(head), K, {}):
        with f.refused(Exhausted):
            f.submit(tenant, **fields)
    for task in (grandchild, child, head):
        f.finish(task)
    assert drain(tenant) == waiting


@LIMITS
def test_a_batch_of_children_gets_that_room_and_no_more(tenant, limit):
    head, _ = f.running(tenant, **K), f.submit_many(tenant, 2, **K)
    limit(tenant, max_unfinished=4)
    children = [f.submission_of(tenant, **f.child_of(head)) for _ in range(5)]
    results = submission.accept_all(tenant.principal, children, is_over=lambda: False)
    assert [result.error is None for result in results] == [True, True, True, False, False]
    assert_sound()


@LIMITS
def test_the_failed_child_of_a_halting_task_is_replayed_into_a_full_queue(tenant, limit):
    head = f.running(tenant, **K)
    child = f.in_state(tenant, S.FAILED, **f.child_of(head))
    f.finish(head, Report.FAILED)
    waiting = f.submit_many(tenant, 2, **K)
    limit(tenant, max_unfinished=2)
    for dead_letter, followers in ((child, []), (head, waiting)):
        replayed = replay(tenant, dead_letter)
        assert drain(tenant) == [replayed, *followers]


@LIMITS
def test_a_head_is_retried_and_reconciled_while_the_waiting_tasks_share_its_keys_and_fill_the_quota(tenant, limit):
    keys = {"resource_key": "r", "fairness_key": "f", **K}
    head, behind = f.running(tenant, retry=f.SAFE_AT_ONCE, **keys), f.submit(tenant, **keys)
    limit(tenant, max_unfinished=1, max_running=1)
    f.finish(head, Report.FAILED)
    f.finish(f.run_one(tenant), Report.UNKNOWN)
    f.reconcile(tenant, head, Decision.RETRY)
    assert drain(tenant) == [f.id_of(head), behind]
