"""The table of moves: every legal move by its verb, every illegal one raises and changes nothing."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from tasks_app.contract.rulings import Report
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain.core.attempts.starting import move_to_running
from tasks_app.domain.core.ledger.transitions import IllegalMove, Ledger, StaleGuard
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.core.records.rows import lock, lock_own
from tasks_app.states import NOT_STARTED, TRANSITIONS, AttemptState, Lane, TaskState
from tests.support.domain.query_costs import statements
from tests.tasks_app import factories as f
from tests.tasks_app.factories import NEVER, SAFE, Tenant

S = TaskState
# Written out a second time, from the picture in docs/reference/task-states.md: the table in the code must say the same.
LEGAL = {
    "SCHEDULED": "READY UNKNOWN CANCELED EXPIRED",
    "READY": "RESERVED RUNNING UNKNOWN CANCELED EXPIRED",
    "RESERVED": "READY RUNNING UNKNOWN CANCELED EXPIRED",
    "RUNNING": "SCHEDULED READY UNKNOWN SUCCEEDED FAILED CANCELED EXPIRED",
    "UNKNOWN": "SUCCEEDED FAILED READY CANCELED EXPIRED",
    "SUCCEEDED": "",
    "FAILED": "",
    "CANCELED": "",
    "EXPIRED": "",
}


def test_the_table_of_moves_is_the_documented_one():
    assert {before: set(after) for before, after in TRANSITIONS.items()} == {
        S(before): {S(word) for word in after.split()} for before, after in LEGAL.items()
    }


# What can happen to a task, given its tenant and the task (its offer, once it was claimed).
VERBS: dict[str, Callable[[Tenant, Any], object]] = {
    "comes due": lambda tenant, task: f.come_due(task),
    "is canceled": f.cancel,
    "passes its deadline": lambda tenant, task: f.expire(task),
    "is claimed": lambda tenant, task: f.claim_one(tenant),
    "is claimed too late": lambda tenant, task: (f.pass_deadline(task), f.claim(tenant)),
    "is started by its claim": lambda tenant, task: f.claim_one(tenant, starter=f.starter(tenant)),
    "was never sent": lambda tenant, task: f.release(task, unsent=True),
    "is released": lambda tenant, task: f.release(task),
    "loses its lease": lambda tenant, task: f.lose(task),
    "is started": f.start,
    "is refused at start": lambda tenant, task: (f.pause(tenant), f.start(tenant, task)),
    "is started too late": lambda tenant, task: (f.pass_deadline(task), f.start(tenant, task)),
    "backs off": lambda tenant, task: f.finish(task, Report.FAILED),
    "is retried at once": lambda tenant, task: f.finish(task, Report.FAILED, retry_after_ms=0),
    "fails for good": lambda tenant, task: f.finish(task, Report.FAILED, retryable=False),
    "succeeds": lambda tenant, task: f.finish(task),
    "stops when asked": lambda tenant, task: (f.cancel(tenant, task), f.finish(task, Report.CANCELED)),
    "stops at its deadline": lambda tenant, task: (f.pass_deadline(task), f.finish(task, Report.CANCELED)),
    **{f"is decided {decision.value}": partial(f.reconcile, decision=decision) for decision in Decision},
}
# (before, verb, after, the event that it leaves)
CASES = [
    (S.SCHEDULED, "comes due", S.READY, None),
    (S.SCHEDULED, "is canceled", S.CANCELED, "CANCELED"),
    (S.SCHEDULED, "passes its deadline", S.EXPIRED, "EXPIRED"),
    (S.READY, "is claimed", S.RESERVED, None),
    (S.READY, "is started by its claim", S.RUNNING, "STARTED"),
    (S.READY, "is canceled", S.CANCELED, "CANCELED"),
    (S.READY, "passes its deadline", S.EXPIRED, "EXPIRED"),
    (S.READY, "is claimed too late", S.EXPIRED, "EXPIRED"),
    (S.RESERVED, "is released", S.READY, None),
    (S.RESERVED, "loses its lease", S.READY, None),
    (S.RESERVED, "is refused at start", S.READY, None),
    (S.RESERVED, "is started", S.RUNNING, "STARTED"),
    (S.RESERVED, "is canceled", S.CANCELED, "CANCELED"),
    (S.RESERVED, "passes its deadline", S.EXPIRED, "EXPIRED"),
    (S.RESERVED, "is started too late", S.EXPIRED, "EXPIRED"),
    (S.RUNNING, "backs off", S.SCHEDULED, "RETRY_SCHEDULED"),
    (S.RUNNING, "is retried at once", S.READY, "RETRY_SCHEDULED"),
    (S.RUNNING, "was never sent", S.READY, "RETRY_SCHEDULED"),
    (S.RUNNING, "loses its lease", S.UNKNOWN, "UNKNOWN"),
    (S.RUNNING, "succeeds", S.SUCCEEDED, "SUCCEEDED"),
    (S.RUNNING, "fails for good", S.FAILED, "FAILED"),
    (S.RUNNING, "stops when asked", S.CANCELED, "CANCELED"),
    (S.RUNNING, "stops at its deadline", S.EXPIRED, "EXPIRED"),
    (S.UNKNOWN, "is decided SUCCEEDED", S.SUCCEEDED, "RECONCILED"),
    (S.UNKNOWN, "is decided FAILED", S.FAILED, "RECONCILED"),
    (S.UNKNOWN, "is decided RETRY", S.READY, "RECONCILED"),
]


def test_every_legal_move_has_an_action():
    with_steps = {(S.UNKNOWN, S.CANCELED)}  # in test_steps.py
    with_inquiries = {(S.UNKNOWN, S.EXPIRED), *((before, S.UNKNOWN) for before in NOT_STARTED)}  # in test_inquiries.py
    legal = {(before, after) for before, moves in TRANSITIONS.items() for after in moves}
    assert {(before, after) for before, _, after, _ in CASES} | with_steps | with_inquiries == legal


@pytest.mark.parametrize(("before", "verb", "after", "event"), CASES)
def test_an_action_moves_the_task_and_leaves_its_event(
    tenant: Tenant, before: S, verb: str, after: S, event: str | None
):
    """Counters, permits, revisions and attempts are counted again by the fixture."""
    task = f.in_state(tenant, before, resource_key="k", retry=NEVER if S.UNKNOWN in (before, after) else SAFE)
    events = f.events_of(task)
    VERBS[verb](tenant, task)
    assert f.state(task) is after
    new = [name for name in f.events_of(task)[len(events) :] if name != "CANCEL_REQUESTED"]
    assert new == ([] if event is None else [event])


@pytest.mark.parametrize("before", S)
def test_an_illegal_move_raises_and_changes_nothing(tenant: Tenant, before: TaskState):
    task_id = f.id_of(f.in_state(tenant, before))
    with f.nothing_changes():
        for after in set(S) - TRANSITIONS[before]:
            with pytest.raises(IllegalMove, match=f"{before} -> {after}"):
                run_transaction(lambda tx, to=after: Ledger(tx).move(lock_own(tx, tenant.principal, task_id), to))


@pytest.mark.parametrize("lane", [Lane.OPEN, Lane.KEYED, Lane.HELD])
def test_only_a_yielded_task_can_return_to_the_queue(tenant: Tenant, lane: Lane):
    key = None if lane is Lane.OPEN else "k"
    if lane is Lane.HELD:
        f.submit(tenant, resource_key=key)
    task_id = f.submit(tenant, resource_key=key)
    assert f.row(task_id).lane == lane
    with pytest.raises(IllegalMove):
        run_transaction(lambda tx: Ledger(tx).requeue_yielded(lock_own(tx, tenant.principal, task_id)))


# -- the guard: id, expected state, fencing token


@pytest.mark.parametrize("stale", [{"state": S.SCHEDULED}, {"fencing_token": 1}])
def test_a_row_that_is_not_what_was_locked_refuses_the_whole_transaction(tenant: Tenant, stale: dict[str, Any]):
    """It cannot happen while rows are locked; if it does, nothing of the unit may be kept."""
    first, second = f.submit_many(tenant, 2)

    def move(tx: Tx) -> None:
        ledger = Ledger(tx)
        ledger.move(lock_own(tx, tenant.principal, first), S.CANCELED)
        ledger.move(replace(lock_own(tx, tenant.principal, second), **stale), S.CANCELED)
        ledger.flush()

    with f.refused(StaleGuard):
        run_transaction(move)


def test_a_stale_copy_of_a_moved_row_refuses_the_whole_transaction(tenant: Tenant):
    task_id = f.submit(tenant)

    def move(tx: Tx) -> None:
        ledger = Ledger(tx)
        for _ in range(2):
            ledger.move(lock_own(tx, tenant.principal, task_id), S.CANCELED)
        ledger.flush()

    with f.refused(StaleGuard):
        run_transaction(move)


def test_one_statement_writes_different_and_repeated_moves(tenant: Tenant):
    task_ids = f.submit_many(tenant, 5)
    f.run_one(tenant)
    f.claim(tenant, limit=3)
    starter = f.starter(tenant)

    def move(tx: Tx) -> None:
        ledger, rows = Ledger(tx), lock(tx, task_ids)
        finished, started, started_and_finished, released, canceled = (rows[task_id] for task_id in task_ids)
        for row in (started, started_and_finished):
            move_to_running(ledger, row, starter)
        for row, result in ((finished, '"完成🙂"'), (started_and_finished, "2")):
            ledger.end_attempt(str(row.attempt_id), AttemptState.SUCCEEDED, report_digest=bytes(32))
            ledger.move(row, S.SUCCEEDED, changes={"result": result})
        ledger.move(released, S.READY)
        ledger.move(canceled, S.CANCELED)
        ledger.flush()
        assert lock(tx, task_ids) == rows

    with statements() as seen:
        run_transaction(move)

    assert sum(sql.count("UPDATE orbit_task") for sql, _ in seen) == 1
    assert [f.row(task_id).result for task_id in task_ids] == ['"完成🙂"', None, "2", None, None]
    assert sorted(attempt.state for attempt in f.rows_of("orbit_attempt")) == ["RUNNING", "SUCCEEDED", "SUCCEEDED"]


# -- revisions and events


def test_revision_grows_with_each_event_that_has_one_and_with_nothing_else(tenant: Tenant):
    task_id = f.submit(tenant, retry=f.SAFE_AT_ONCE, delay_ms=60_000)
    f.come_due(task_id)  # no revision
    f.release(f.claim_one(tenant))  # neither
    f.lose(f.claim_one(tenant))  # neither
    offer = f.run_one(tenant)  # 2
    f.renew(offer)  # neither
    f.renew(offer, percent=50, message="half")  # an event without a revision
    f.finish(offer, Report.FAILED)  # 3
    offer = f.run_one(tenant)  # 4
    f.cancel(tenant, task_id)  # 5
    f.finish(offer, Report.CANCELED)  # 6
    events = f.rows_of("orbit_event", "task_id = %s ORDER BY event_id", [task_id])
    assert [(event.type, event.revision, event.state) for event in events] == [
        ("ACCEPTED", 1, "SCHEDULED"),
        ("STARTED", 2, "RUNNING"),
        ("PROGRESS", 2, "RUNNING"),
        ("RETRY_SCHEDULED", 3, "READY"),
        ("STARTED", 4, "RUNNING"),
        ("CANCEL_REQUESTED", 5, "RUNNING"),
        ("CANCELED", 6, "CANCELED"),
    ]
    assert f.row(task_id).revision == 6


def test_events_of_one_transaction_are_stored_in_order(tenant: Tenant):
    ids = f.submit_many(tenant, 3)
    f.run_all(tenant, 3)
    events = f.rows_of("orbit_event", "type = 'STARTED' ORDER BY event_id")
    assert [event.task_id for event in events] == ids
