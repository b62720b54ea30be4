"""Reconcile: a person decides what a machine cannot know."""

import json

import pytest

from tasks_app.domain.core.claims.claims import Offer
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.errors import FailedPrecondition, RevisionConflict
from tasks_app.rules.attempt_items import StepEvent
from tasks_app.states import Lane, TaskState
from tests.support.database_proxy import DatabaseProxy, Loss, When
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import await_lock_wait, beside, together
from tests.tasks_app.factories import Tenant

S = TaskState


def unknown(tenant: Tenant, **fields: object) -> Offer:
    return f.in_state(tenant, S.UNKNOWN, **fields)


def test_a_waiter_of_the_key_waits_until_the_unknown_one_is_settled(tenant: Tenant):
    offer = unknown(tenant, resource_key="k")
    waiting = f.submit(tenant, resource_key="k")
    assert (f.row(waiting).lane, f.claim_ids(tenant)) == (Lane.HELD, [])
    f.reconcile(tenant, offer, Decision.SUCCEEDED)
    assert f.claim_ids(tenant) == [waiting]


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("decision", "state", "unfinished"),
    [(Decision.SUCCEEDED, S.SUCCEEDED, 0), (Decision.FAILED, S.FAILED, 0), (Decision.RETRY, S.READY, 1)],
)
def test_a_decision_settles_the_task_and_records_who_and_why(
    tenant: Tenant, decision: Decision, state: TaskState, unfinished: int
):
    offer = unknown(tenant)
    revision = f.row(offer).revision
    settled = f.reconcile(tenant, offer, decision, reason="the bank says so")
    task = f.row(offer)
    assert (settled.state, task.state, task.revision) == (state, state, revision + 1)
    assert f.queue_row(tenant.queue_id).unfinished == unfinished
    event = f.rows_of("orbit_event", "type = 'RECONCILED'")[0]
    assert json.loads(event.data) == {"decision": decision.value, "reason": "the bank says so"}
    (entry,) = f.rows_of("orbit_audit_entry", "action = %s", [f"task.reconcile_{decision.value.lower()}"])
    assert (entry.reason, entry.revision_before, entry.revision_after, json.loads(entry.data)) == (
        "the bank says so", revision, revision + 1, {"decision": decision.value}
    )  # fmt: skip


def test_a_retry_gives_one_more_start_whatever_the_retry_mode(tenant: Tenant):
    """A NEVER task has one start, plus one for each RETRY decision."""
    offer = unknown(tenant)
    for round_ in (2, 3):
        f.reconcile(tenant, offer, Decision.RETRY)
        task = f.row(offer)
        assert (task.max_attempts, task.attempts, task.retry_mode) == (round_, round_ - 1, "NEVER")
        f.lose(f.run_one(tenant))
        assert f.state(offer) is S.UNKNOWN


def test_a_retry_goes_through_its_key_like_any_other_waiter(tenant: Tenant):
    offer = unknown(tenant, resource_key="k")
    waiting = f.submit(tenant, resource_key="k", priority=9)
    f.reconcile(tenant, offer, Decision.RETRY)
    assert f.claim_ids(tenant, limit=2) == [waiting], "the freed permit goes to whom the order puts first"
    assert f.row(offer).lane == Lane.HELD


def test_a_retry_takes_precedence_over_a_passed_deadline(tenant: Tenant):
    offer = f.running(tenant, expires_in_ms=3_600_000)
    f.pass_deadline(offer)
    f.lose(offer)
    assert f.state(offer) is S.UNKNOWN
    f.reconcile(tenant, offer, Decision.RETRY)
    assert f.finish(f.run_one(tenant)).state is S.SUCCEEDED


def test_of_two_simultaneous_decisions_one_counts(tenant: Tenant):
    offer = unknown(tenant)
    revision = f.row(offer).revision
    decisions = (Decision.SUCCEEDED, Decision.FAILED, Decision.RETRY)
    outcomes = together([lambda one=one: f.reconcile(tenant, offer, one, revision=revision) for one in decisions])
    errors = [outcome for outcome in outcomes if isinstance(outcome, Exception)]
    assert [type(error) for error in errors] == [FailedPrecondition] * 2
    assert len(f.rows_of("orbit_event", "type = 'RECONCILED'")) == 1


@pytest.mark.server_only("answers of COMMIT are lost between a client and a server")
@pytest.mark.parametrize("when", When)
@pytest.mark.parametrize("decision", list(Decision))
def test_a_decision_whose_answer_was_lost_is_made_once_and_reported(
    tenant: Tenant, proxy: DatabaseProxy, when: When, decision: Decision
):
    offer = f.running(tenant)
    if decision is Decision.CONTINUE:  # behind a step of which nobody knows whether it happened
        f.step(offer, "charge", StepEvent.BEGUN)
    f.lose(offer)
    proxy.lose(Loss(when))
    settled = f.reconcile(tenant, offer, decision, step="charge" if decision is Decision.CONTINUE else None)
    assert settled.state is f.state(offer)
    assert len(f.rows_of("orbit_event", "type = 'RECONCILED'")) == 1


@pytest.mark.server_only("answers of COMMIT are lost between a client and a server")
def test_somebody_elses_decision_is_not_taken_for_ones_own(tenant: Tenant, proxy: DatabaseProxy):
    """The lost decision did not take effect, and another person decided before the look-up."""
    offer = unknown(tenant)
    revision = f.row(offer).revision
    proxy.lose(Loss(When.BEFORE, then=lambda: _decided_by_another(tenant, offer, revision)))
    with pytest.raises((FailedPrecondition, RevisionConflict)):
        f.reconcile(tenant, offer, Decision.SUCCEEDED)
    assert f.state(offer) is S.FAILED


def _decided_by_another(tenant: Tenant, offer: Offer, revision: int) -> None:
    # It gets the row's lock when the server sees the lost connection close, ahead of the look-up, which comes later.
    beside(lambda: f.reconcile(tenant, offer, Decision.FAILED, revision=revision, reason="somebody else"))
    await_lock_wait()
