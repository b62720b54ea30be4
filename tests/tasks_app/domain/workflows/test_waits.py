"""Tasks that wait: until a time or a signal, holding nothing."""

from functools import partial

import pytest

from tasks_app.contract.retries import RetryPolicy
from tasks_app.contract.rulings import Report
from tasks_app.domain.controls import replays
from tasks_app.domain.core.claims.claims import Offer
from tasks_app.domain.queries import wait_reasons
from tasks_app.domain.workflows import steps
from tasks_app.errors import AlreadyExists, FailedPrecondition, IdempotencyConflict
from tasks_app.limits import HORIZON_MS_MAX, UNPAGED_STEPS_MAX
from tasks_app.observability.telemetry import SIGNALS
from tasks_app.rules.attempt_items import Answer, RecordedStep, StepEvent, StepItem
from tasks_app.states import UNFINISHED, TaskState
from tests.support.database_proxy import DatabaseProxy, Loss, When
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import together
from tests.tasks_app.factories import SAFE_AT_ONCE, SECOND, Tenant


@pytest.mark.smoke
def test_a_waiting_task_holds_nothing_and_comes_back_when_its_time_has_come(tenant: Tenant):
    offer = f.running(tenant, retry=SAFE_AT_ONCE, resource_key="printer")
    task_id, until = offer.task.task_id, f.now() + 3600 * SECOND
    before = f.row(task_id)
    answer = f.wait(offer, until=until)
    task = f.row(task_id)
    assert (answer.answer, answer.state, answer.revision) == (Answer.COMMITTED, TaskState.SCHEDULED, task.revision)
    assert (task.available_at, task.max_attempts, task.attempt_id) == (until, before.max_attempts + 1, None)
    assert (task.priority, f.queue_row(task.queue_id).running) == (before.priority, 0)
    assert f.events_of(task_id)[-1] == "WAITING" and task.revision == before.revision + 1
    assert [attempt.state for attempt in f.attempts_of(task_id)] == ["WAITING"]
    other = f.running(tenant, retry=SAFE_AT_ONCE, resource_key="printer")
    f.finish(other)
    why = wait_reasons.explain(task_id)
    assert why is not None and why.reason is wait_reasons.Reason.WAITS and set(why.detail) == {"until"}
    f.come_due(task_id)
    assert f.claim_ids(tenant) == [task_id]


def test_a_wait_forgets_the_workers_that_were_lost_before(tenant: Tenant):
    offer = f.running(tenant, retry=SAFE_AT_ONCE)
    f.lose(offer)
    assert f.row(offer).losses == 1
    f.wait(f.run_one(tenant), "approved")
    assert f.row(offer).losses == 0


def test_a_report_of_a_wait_that_comes_again_is_known(running: Offer):
    first = f.wait(running, "approved")
    again = f.wait(running, "approved")
    assert (again.answer, again.revision) == (Answer.ALREADY, first.revision)
    assert f.wait(running, "other").answer is Answer.LOST


@pytest.mark.smoke
def test_a_signal_ends_the_wait_and_reaches_the_next_attempt(tenant: Tenant, running: Offer):
    task_id = running.task.task_id
    f.signal(tenant, task_id, "noted", "1.10")  # before anybody waits
    f.wait(running, "approved", "rejected")
    f.signal(tenant, task_id, "other")
    assert f.state(task_id) is TaskState.SCHEDULED
    revision = f.row(task_id).revision
    f.signal(tenant, task_id, "approved", '{"by": "ann"}')
    assert (f.state(task_id), f.row(task_id).revision) == (TaskState.READY, revision)
    (started,) = f.start_knowing_steps(tenant, f.claim_one(tenant))  # signals alone make no gate
    assert started.steps == (
        RecordedStep("signal:noted", False, "1.10"),
        RecordedStep("signal:other", False, "null"),
        RecordedStep("signal:approved", False, '{"by": "ann"}'),
    )


def test_a_signal_that_came_before_the_wait_counts(tenant: Tenant, running: Offer):
    f.signal(tenant, running, "approved")
    assert f.wait(running, "approved").state is TaskState.READY


@pytest.mark.parametrize(("asked", "state"), [("cancel", TaskState.CANCELED), ("deadline", TaskState.EXPIRED)])
def test_a_wait_ends_what_was_to_end(tenant: Tenant, asked: str, state: TaskState):
    offer = f.running(tenant, retry=SAFE_AT_ONCE, expires_in_ms=3_600_000)
    if asked == "cancel":
        f.cancel(tenant, offer)
    else:
        f.pass_deadline(offer)
    assert f.wait(offer, "approved").state is state


def test_a_wait_without_a_time_lasts_until_the_deadline(tenant: Tenant):
    offer = f.running(tenant, expires_in_ms=3_600_000)
    f.wait(offer, "approved")
    assert f.sweep() == 0
    f.expire(offer)
    assert f.state(offer) is TaskState.EXPIRED


def test_a_wait_with_an_open_step_or_too_far_ahead_is_refused(running: Offer):
    assert f.wait(running, until=f.now() + (HORIZON_MS_MAX + 1000) * 1000).answer is Answer.INVALID
    f.step(running, "charge", StepEvent.BEGUN)
    assert f.wait(running, "approved").answer is Answer.INVALID
    f.step(running, "charge", StepEvent.UNDONE)
    assert f.wait(running, "approved").answer is Answer.COMMITTED


def test_a_name_is_signaled_once_and_a_key_identifies_one_signal(tenant: Tenant, running: Offer):
    f.signal(tenant, running, "approved", "1", key="a")
    with f.nothing_changes():
        f.signal(tenant, running, "approved", " 1 ", key="a")
    with f.refused(IdempotencyConflict):
        f.signal(tenant, running, "approved", "2", key="a")
    with f.refused(AlreadyExists):
        f.signal(tenant, running, "approved", "1", key="b")


def test_a_repeated_signal_is_counted_once(tenant: Tenant, running: Offer):
    before = SIGNALS._value.get()
    for _ in range(2):
        f.signal(tenant, running, "approved", key="a")
    assert SIGNALS._value.get() == before + 1


@pytest.mark.server_only("replies to COMMIT are lost between a client and a server")
@pytest.mark.parametrize("when", When)
def test_a_signal_is_counted_once_if_the_reply_to_commit_is_lost(
    tenant: Tenant, running: Offer, proxy: DatabaseProxy, when: When
):
    before = SIGNALS._value.get()
    proxy.lose(Loss(when))
    f.signal(tenant, running, "approved")
    assert SIGNALS._value.get() == before + 1


@pytest.mark.parametrize("state", sorted(UNFINISHED))
def test_a_signal_is_taken_in_every_unfinished_state(tenant: Tenant, state: TaskState):
    task = f.in_state(tenant, state)
    f.signal(tenant, task, "approved")
    assert (f.state(task), f.events_of(task)[-1]) == (state, "SIGNALED")


def test_a_task_whose_steps_are_at_their_limit_still_takes_a_signal(tenant: Tenant, running: Offer):
    steps.record([StepItem(f.held(running), f"step {number}", StepEvent.DONE) for number in range(UNPAGED_STEPS_MAX)])
    f.signal(tenant, running, "approved")
    assert f.wait(running, "approved").state is TaskState.READY


def test_a_task_that_has_ended_takes_no_signal(tenant: Tenant, running: Offer):
    f.finish(running)
    with pytest.raises(FailedPrecondition):
        f.signal(tenant, running, "approved")


@pytest.mark.server_only("on SQLite one writer is let in at a time")
def test_a_signal_that_comes_in_the_moment_of_the_wait_is_never_missed(tenant: Tenant):
    """Both take the row of the task: whoever is second sees what the first one wrote."""
    f.submit_many(tenant, 30)
    for offer in f.run_all(tenant, 30):
        together([partial(f.wait, offer, "go"), partial(f.signal, tenant, offer, "go")])
        assert f.state(offer) is TaskState.READY


def waited(tenant: Tenant, times: int, **fields) -> Offer:
    """A running task that has resumed from this many waits."""
    offer = f.running(tenant, **fields)
    for _ in range(times):
        f.wait(offer, until=f.now())
        offer = f.run_one(tenant)
    return offer


@pytest.mark.parametrize("end_attempt", [partial(f.finish, report=Report.FAILED), f.lose], ids=["failed", "lost"])
def test_waits_do_not_lengthen_the_backoff(tenant: Tenant, end_attempt):
    policy = RetryPolicy.safe(initial_backoff_ms=100_000, max_backoff_ms=86_400_000, multiplier=10)
    offer = waited(tenant, 2, retry=policy)

    end_attempt(offer)
    first = f.row(offer)
    f.come_due(offer)
    f.finish(f.run_one(tenant), Report.FAILED)
    second = f.row(offer)

    assert (first.available_at - first.updated_at) / SECOND == pytest.approx(100, rel=0.21)
    assert (second.available_at - second.updated_at) / SECOND == pytest.approx(1000, rel=0.21)


@pytest.mark.parametrize("ending", ["failed", "canceled during a wait", "canceled before a wait"])
def test_a_replay_does_not_inherit_the_attempts_that_waits_added(tenant: Tenant, ending: str):
    offer = waited(tenant, 2, retry=RetryPolicy.safe(max_attempts=2))
    if ending == "failed":
        f.finish(offer, Report.FAILED, retryable=False)
    elif ending == "canceled during a wait":
        f.wait(offer, "approved")
        f.cancel(tenant, offer)
    else:
        f.cancel(tenant, offer)
        f.wait(offer, "approved")

    replay = replays.replay(tenant.principal, offer.task.task_id, key="again")

    assert f.row(replay.task_id).max_attempts == 2
