"""Sequences together with other features and locks. `test_sequences_model.py` mixes the common cases."""

from dataclasses import replace

import pytest

from orbit_project.serving.maintenance import idle_loops
from tasks_app.contract.rulings import Report
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.cancels.standing_cancels import Criteria, StandingCancel
from tasks_app.domain.controls import run_now
from tasks_app.domain.core.dispatch import run_cycle
from tasks_app.domain.core.submission import submission
from tasks_app.domain.deletion import delete_queue
from tasks_app.domain.plans import firing
from tasks_app.domain.upkeep import checks
from tasks_app.domain.upkeep.rechecks import recheck_sequences
from tasks_app.domain.workflows.trees import Cancel, cancel_tasks
from tasks_app.errors import FailedPrecondition, InvalidArgument, QueueFull
from tasks_app.models import SequencePlace, Task, TaskSequence
from tasks_app.states import TaskState as S
from tests.support.database_proxy import Loss, When
from tests.support.domain import plans
from tests.support.domain.consistency import assert_sound
from tests.support.domain.dead_letters import dismiss, replay
from tests.support.domain.query_costs import statements
from tests.support.domain.retention import in_days as in_days
from tests.support.domain.retention import prune
from tests.support.domain.retention import receipts_may_outlive_tasks as receipts_may_outlive_tasks
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import await_lock_wait, beside, holding

K = {"sequence_key": "k"}
ROW_LOCKS = pytest.mark.server_only("SQLite has no row locks")


def drain(tenant):
    """Runs every task that can run, and returns their IDs. No two may be claimable at once."""
    started = []
    while offers := f.run_all(tenant, 10):
        (offer,) = offers
        started.append(f.id_of(offer))
        f.finish(offer)
    assert_sound()
    return started


def test_a_sequence_belongs_to_one_namespace_and_exact_key(tenant, strict_tenant):
    tasks = [f.submit(strict_tenant, **K), f.submit(tenant, **K), f.submit(tenant, sequence_key="K")]
    assert {f.state(task) for task in tasks} == {S.READY}


@pytest.mark.smoke
def test_the_transaction_that_ends_a_task_claims_its_successor(tenant):
    head, second = f.running(tenant, **K), f.submit(tenant, **K)
    cycle = run_cycle([f.report_of(head)], f.order(tenant))
    assert [f.id_of(offer) for offer in cycle.claimed.offers] == [second]


def test_that_transaction_does_not_read_the_queue_before_the_successor_is_ready(tenant):
    head, second = f.running(tenant, **K), f.submit(tenant, **K)
    finish = replace(f.report_of(head), successor_queue_id=tenant.queue_id)
    with statements() as sent:
        cycle = run_cycle([finish], f.order(tenant))
    assert [f.id_of(offer) for offer in cycle.claimed.offers] == [second]
    assert sum("ORDER BY tier, dispatch_at" in sql for sql, _ in sent) == 1


def test_run_now_and_signals_do_not_pass_the_head(tenant):
    head, second = f.submit_many(tenant, 2, delay_ms=60_000, **K)
    f.signal(tenant, second, "go")
    with f.refused(FailedPrecondition, "earlier task of its sequence"):
        run_now.run_now(tenant.principal, second, revision=1, reason=None, actor=SYSTEM)
    everything = run_now.Criteria(None, None, None, None, delayed=True)
    assert run_now.select_page(tenant.principal, everything, as_of=f.now(), after=None)[0] == {head: 1}
    run_now.run_now(tenant.principal, head, revision=1, reason=None, actor=SYSTEM)
    f.sweep()
    assert drain(tenant) == [head]
    assert f.row(second).available_at == f.row(second).created_at + 60 * f.SECOND


def test_canceling_several_tasks_at_once_wakes_the_first_that_is_left(tenant):
    tasks = f.submit_many(tenant, 5, **K)
    cancel_tasks(tenant.principal, dict.fromkeys([*tasks[:2], tasks[3]], Cancel(SYSTEM)))
    assert drain(tenant) == [tasks[2], tasks[4]]


def test_calls_that_never_run_take_no_place(tenant):
    canceled = replace(f.submission_of(tenant, **K), canceled_by=StandingCancel(0, Criteria(), SYSTEM, None))
    tombstone = submission.accept(tenant.principal, canceled).receipt.task_id
    expired = replace(f.submission_of(tenant, expires_in_ms=1, **K), enqueued_at=f.now() - f.SECOND)
    submission.accept(tenant.principal, expired)
    head, unique = f.submit(tenant, **K), f.submit(tenant, unique_key="u", **K)
    assert f.submit(tenant, unique_key="u", **K) == unique
    assert (SequencePlace.objects.count(), f.state(head)) == (2, S.READY)
    assert_sound()
    f.cancel(tenant, tombstone)
    replayed = replay(tenant, tombstone)
    assert drain(tenant) == [head, unique, replayed]


def test_a_new_head_waits_for_the_stopping_task_with_its_unique_key(tenant):
    f.cancel(tenant, f.running(tenant, unique_key="u"))
    head, second = f.running(tenant, **K), f.submit(tenant, unique_key="u", **K)
    SequencePlace.objects.exclude(due_at=None).update(due_at=1)
    f.finish(head)
    f.sweep()
    assert f.state(second) is S.SCHEDULED


def test_descendants_neither_inherit_nor_may_use_the_key_of_an_unfinished_task(tenant):
    parent = f.running(tenant, **K)
    child = f.running(tenant, **f.child_of(parent))
    assert f.row(child).sequence_key is None
    for submitter in (parent, child):
        with f.refused(InvalidArgument, "sequence_key: must differ"):
            f.submit_child(tenant, submitter, **K)
    f.finish(parent)
    assert f.state(f.submit_child(tenant, child, **K)) is S.READY


def test_the_run_of_a_plan_joins_its_sequence(tenant):
    head = f.submit(tenant, **K)
    task = {"queue_id": tenant.queue_id, "handler": "h", "handler_version": "1", "payload_version": "1", "payload": 1}
    plans.come_due(plan := plans.make(tenant, task=task | K))
    firing.fire_due()
    assert drain(tenant) == [head, plans.tasks_of(plan)[0].task_id]


@pytest.mark.parametrize("limit", [f.change_queue, f.set_quotas])
def test_a_halted_sequence_that_fills_a_quota_can_be_resumed(tenant, limit):
    head, second = f.in_state(tenant, S.FAILED, **K), f.submit(tenant, **K)
    limit(tenant, max_unfinished=1)
    replayed = replay(tenant, head)
    assert drain(tenant) == [replayed, second]


def test_a_halting_dead_letter_is_neither_pruned_nor_deleted_with_its_queue(tenant, in_days):
    f.in_state(tenant, S.FAILED, sequence_on_failure="continue", **K)
    head = f.in_state(tenant, S.FAILED, **K)
    with f.refused(FailedPrecondition, "dead letters"):
        delete_queue(tenant.principal, tenant.queue_id, actor=SYSTEM)
    in_days(100, prune)
    assert Task.objects.get().pk == f.id_of(head)
    dismiss(tenant, head)
    prune()
    assert [model.objects.count() for model in (Task, TaskSequence, SequencePlace)] == [0, 0, 0]


def test_a_task_without_a_key_never_touches_the_tables(tenant, in_days):
    with statements() as sent:
        replay(tenant, f.in_state(tenant, S.FAILED))
        f.finish(f.run_one(tenant), Report.FAILED)
        dismiss(tenant, f.in_state(tenant, S.FAILED))
        in_days(100, lambda: prune("tasks"))
    assert [sql for sql, _ in sent if "orbit_sequence" in sql] == []


def test_a_relay_gets_no_outcome_for_an_entry_behind_a_refused_one(tenant):
    entries = [f.submission_of(tenant, queue_id=tenant.queue(max_unfinished=0), **K), f.submission_of(tenant, **K)]
    assert [type(outcome) for outcome in submission.accept_some(tenant.principal, entries)] == [QueueFull]
    assert not Task.objects.exists()


@pytest.mark.server_only("a reply to COMMIT is lost between a client and a server")
def test_a_lost_commit_lets_no_item_pass_a_refused_one(tenant, proxy):
    f.submit(tenant)
    items = [f.submission_of(tenant, **one) for one in ({}, {"queue_id": tenant.queue(max_unfinished=0), **K}, K)]
    proxy.lose(Loss(When.AFTER))
    first, *others = submission.accept_all(tenant.principal, items, is_over=lambda: False)
    assert first.receipt.deduplicated
    assert [type(result.error) for result in others] == [QueueFull, QueueFull]


@ROW_LOCKS
def test_a_task_that_commits_while_the_head_ends_is_woken(tenant, points):
    head = f.running(tenant, **K)
    submitter, resume = points.pause("accept.before_commit", lambda: f.submit(tenant, **K))
    finisher = beside(lambda: f.finish(head))
    await_lock_wait()
    resume()
    finisher.result()
    assert drain(tenant) == [submitter.result()]


@ROW_LOCKS
def test_a_task_that_is_locked_at_its_turn_is_woken_by_a_recheck(tenant):
    head, waiting = f.running(tenant, **K), f.submit_many(tenant, 2, **K)
    with holding("orbit_task", "task_id = %s", waiting[:1]):
        f.finish(head)
        recheck_sequences()
    assert drain(tenant) == []
    assert "resource keys" not in idle_loops(with_sequences=False)
    assert (recheck_sequences(), recheck_sequences()) == (1, 0)
    assert drain(tenant) == waiting


@pytest.mark.parametrize(
    ("damage", "text"),
    [
        ("UPDATE orbit_task SET available_at = 1 WHERE task_id = %s", "does not wait for the head"),
        ("DELETE FROM orbit_sequence_place WHERE task_id = %s", "has no place"),
        ("UPDATE orbit_sequence_place SET position = 1 WHERE task_id = %s", "but its first task is"),
    ],
)
def test_orbit_check_finds_a_damaged_sequence(tenant, damage, text):
    f.execute(damage, f.submit_many(tenant, 2, **K)[1:])
    (finding,) = checks.run_check("sequences")
    assert text in finding.text
