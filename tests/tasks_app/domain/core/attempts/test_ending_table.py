"""What becomes of a RUNNING task (the table in docs/reference/task-states.md), end to end: by `finish` and by the
sweep."""

import json

import pytest

from tasks_app.contract.retries import RetryPolicy
from tasks_app.contract.rulings import ATTEMPT_TIMEOUT, WORKER_LOST, Report, StopReason
from tasks_app.domain.core.claims.claims import Offer
from tasks_app.models import Attempt
from tasks_app.rules.attempt_items import Answer
from tasks_app.states import TaskState
from tests.support.in_turn import in_turn
from tests.tasks_app import factories as f
from tests.tasks_app.factories import NEVER, SAFE, Tenant

S = TaskState
BROKEN = "BROKEN"  # the worker's own error
# What is asked of the attempt, and what is reported; then state and error code of a SAFE and of a NEVER task.
CELLS = [
    (StopReason.NOTHING, Report.SUCCEEDED, (S.SUCCEEDED, None), (S.SUCCEEDED, None)),
    (StopReason.NOTHING, Report.FAILED, (S.SCHEDULED, BROKEN), (S.FAILED, BROKEN)),
    (StopReason.NOTHING, Report.LEASE_ENDED, (S.SCHEDULED, WORKER_LOST), (S.UNKNOWN, None)),
    (StopReason.CANCEL, Report.SUCCEEDED, (S.SUCCEEDED, None), (S.SUCCEEDED, None)),
    (StopReason.CANCEL, Report.FAILED, (S.FAILED, BROKEN), (S.FAILED, BROKEN)),
    (StopReason.CANCEL, Report.CANCELED, (S.CANCELED, None), (S.CANCELED, None)),
    (StopReason.CANCEL, Report.LEASE_ENDED, (S.CANCELED, None), (S.UNKNOWN, None)),
    (StopReason.DEADLINE, Report.SUCCEEDED, (S.SUCCEEDED, None), (S.SUCCEEDED, None)),
    (StopReason.DEADLINE, Report.FAILED, (S.FAILED, BROKEN), (S.FAILED, BROKEN)),
    (StopReason.DEADLINE, Report.CANCELED, (S.EXPIRED, None), (S.EXPIRED, None)),
    (StopReason.DEADLINE, Report.LEASE_ENDED, (S.EXPIRED, None), (S.UNKNOWN, None)),
    (StopReason.ATTEMPT_TIMEOUT, Report.SUCCEEDED, (S.SUCCEEDED, None), (S.SUCCEEDED, None)),
    (StopReason.ATTEMPT_TIMEOUT, Report.FAILED, (S.SCHEDULED, BROKEN), (S.FAILED, BROKEN)),
    (StopReason.ATTEMPT_TIMEOUT, Report.CANCELED, (S.SCHEDULED, ATTEMPT_TIMEOUT), (S.FAILED, ATTEMPT_TIMEOUT)),
    (StopReason.ATTEMPT_TIMEOUT, Report.LEASE_ENDED, (S.SCHEDULED, ATTEMPT_TIMEOUT), (S.UNKNOWN, ATTEMPT_TIMEOUT)),
]


def asked_to_stop(tenant: Tenant, retry: RetryPolicy, asked: StopReason) -> Offer:
    offer = f.running(tenant, retry=retry, expires_in_ms=3_600_000, attempt_timeout_ms=60_000)
    if asked is StopReason.CANCEL:
        f.cancel(tenant, offer)
    elif asked is StopReason.DEADLINE:
        f.pass_deadline(offer)
    elif asked is StopReason.ATTEMPT_TIMEOUT:
        f.pass_attempt_timeout(offer)
    return offer


def end(offer: Offer, report: Report) -> None:
    if report is Report.LEASE_ENDED:
        f.lose(offer)
    else:
        assert f.finish(offer, report).answer is Answer.COMMITTED


@in_turn(("asked", "report", "safe", "never"), CELLS)
def test_every_cell_of_the_table(tenant: Tenant, asked: StopReason, report: Report, safe: tuple, never: tuple):
    for retry, (state, code) in ((RetryPolicy.safe(initial_backoff_ms=600_000), safe), (NEVER, never)):
        offer = asked_to_stop(tenant, retry, asked)
        end(offer, report)
        task, (attempt,), lost = f.row(offer), f.attempts_of(offer), report is Report.LEASE_ENDED
        assert (task.state, task.error_code, task.error is None) == (state, code, code is None)
        assert (task.available_at > f.now()) == (state is S.SCHEDULED)
        assert (attempt.state, task.losses) == ("LOST" if lost else report.name, lost)
        assert f.events_of(offer)[-1] == ("RETRY_SCHEDULED" if state is S.SCHEDULED else state)


@pytest.mark.parametrize("retry", [SAFE, NEVER], ids=["SAFE", "NEVER"])
def test_canceled_where_nothing_was_asked_is_invalid_and_the_attempt_continues(tenant: Tenant, retry: RetryPolicy):
    offer = f.running(tenant, retry=retry, expires_in_ms=3_600_000, attempt_timeout_ms=60_000)
    with f.nothing_changes():
        result = f.finish(offer, Report.CANCELED)
    assert (result.answer, bool(result.message)) == (Answer.INVALID, True)
    assert f.finish(offer).answer is Answer.COMMITTED


def test_a_task_that_kills_every_worker_is_a_dead_letter_after_three_losses_and_others_continue(tenant: Tenant):
    """Sidekiq 4633: losses are counted apart from retries."""
    poison = f.submit(tenant, retry=RetryPolicy.safe(max_attempts=100, initial_backoff_ms=0, max_backoff_ms=0))
    for losses, state in enumerate([S.READY, S.READY, S.FAILED], start=1):
        f.lose(f.run_one(tenant))
        task = f.row(poison)
        assert (task.state, task.losses, task.attempts) == (state, losses, losses)
        assert ("queued again" in json.loads(task.error)["message"]) == (state is S.READY)
    assert (task.error_code, task.attention) == ("WORKER_LOST", "DEAD")
    assert "worker" in json.loads(task.error)["message"]
    other = f.submit(tenant)
    assert f.claim_ids(tenant) == [other]


def test_a_retry_keeps_the_priority_and_gets_its_place_from_its_new_time(tenant: Tenant):
    offer = f.running(tenant, retry=SAFE, priority=7)
    f.finish(offer, Report.FAILED, retry_after_ms=50_000)
    task = f.row(offer)
    assert (task.priority, task.dispatch_at) == (7, task.available_at - 7 * 30 * f.SECOND)


def test_a_task_that_succeeds_after_a_failure_shows_no_error(tenant: Tenant):
    offer = f.running(tenant, retry=f.SAFE_AT_ONCE)
    f.finish(offer, Report.FAILED)
    assert f.row(offer).error_code == BROKEN
    f.finish(f.run_one(tenant), result="1")
    task = f.row(offer)
    assert (task.state, task.result, task.error, task.error_code) == (S.SUCCEEDED, "1", None, None)


def test_an_error_is_kept_as_it_was_reported(running: Offer):
    f.finish(running, Report.FAILED, error_details='{"n": 1.10}', error_message='say "é"')
    assert json.loads(f.row(running).error)["message"] == 'say "é"'
    assert '"details": {"n": 1.10}}' in f.row(running).error


@pytest.mark.parametrize(
    ("mode", "was", "now"), [("KEEP", 5, 5), ("LOWER", 5, 4), ("LOWER", -8, -9), ("LOWER", -9, -9)]
)
@pytest.mark.parametrize("ends", [Report.FAILED, Report.LEASE_ENDED])
def test_a_strict_retry_keeps_or_lowers_its_priority(
    strict_tenant: Tenant, mode: str, was: int, now: int, ends: Report
):
    f.change_queue(strict_tenant, retry_priority=mode)
    offer = f.running(strict_tenant, retry=f.SAFE_AT_ONCE, priority=was)
    end(offer, ends)
    assert (f.row(offer).priority, f.row(offer).tier) == (now, -now)


@in_turn(("asked", "report", "safe", "never"), [cell for cell in CELLS if cell[1] is Report.LEASE_ENDED])
def test_a_reported_loss_ends_like_an_expired_lease(tenant: Tenant, asked, report, safe, never):
    cause = {"code": "PROCESS_DIED", "message": "it broke"}
    for retry, (state, code) in ((RetryPolicy.safe(initial_backoff_ms=600_000), safe), (NEVER, never)):
        offer = asked_to_stop(tenant, retry, asked)
        answers = [f.finish(offer, report, error_code="PROCESS_DIED").answer for _ in range(2)]
        task, (attempt,) = f.row(offer), f.attempts_of(offer)
        assert answers == [Answer.COMMITTED, Answer.ALREADY]
        assert (task.state, task.error_code, task.losses) == (state, code, 1)
        assert json.loads(task.error or "{}").get("cause") == (cause if code else None)
        assert (attempt.state, json.loads(attempt.error)) == ("LOST", cause)


def test_the_end_of_a_lease_is_not_the_cause_of_a_timeout(tenant: Tenant):
    offer = asked_to_stop(tenant, NEVER, StopReason.ATTEMPT_TIMEOUT)
    f.finish(offer, Report.LEASE_ENDED, error_code="LEASE_LOST")
    error = json.loads(f.row(offer).error)
    assert (error["code"], error.get("cause")) == ("ATTEMPT_TIMEOUT", None)


def stop_in_order(offer: Offer) -> None:
    assert f.finish(offer, Report.LEASE_ENDED, error_code="DRAIN_EXPIRED").answer is Answer.COMMITTED
    f.lose(offer)


def test_orderly_stops_use_attempts_but_are_no_losses_and_need_no_backoff(tenant: Tenant):
    task = f.submit(tenant, retry=RetryPolicy.safe(max_attempts=5, initial_backoff_ms=600_000, max_backoff_ms=600_000))
    for attempts in range(1, 6):
        f.start(tenant, offer := f.claim_one(tenant))
        stop_in_order(offer)
        row = f.row(task)
        assert (row.state, row.attempts, row.losses) == (S.READY if attempts < 5 else S.FAILED, attempts, 0)
        assert json.loads(row.error)["message"].startswith("the worker shut down before the task had finished")


@in_turn(("asked", "report", "safe", "never"), [cell for cell in CELLS if cell[1] is Report.LEASE_ENDED])
def test_an_orderly_stop_is_a_loss_only_after_a_timeout(tenant: Tenant, asked, report, safe, never):
    safe_state = S.READY if asked is StopReason.NOTHING else safe[0]
    for retry, state in ((NEVER, never[0]), (RetryPolicy.safe(initial_backoff_ms=600_000), safe_state)):
        stop_in_order(offer := asked_to_stop(tenant, retry, asked))
        assert (f.state(offer), f.row(offer).losses) == (state, int(asked is StopReason.ATTEMPT_TIMEOUT))
        if state is S.READY:
            f.cancel(tenant, offer)


def test_a_loss_that_is_reported_late_is_no_late_report(tenant: Tenant):
    f.lose(offer := f.running(tenant, retry=NEVER))
    with f.nothing_changes():
        assert f.finish(offer, Report.LEASE_ENDED, error_code="PROCESS_DIED").answer is Answer.LOST
        [attempt] = f.attempts_of(offer)
        assert attempt.has_ended  # the only change
        Attempt.objects.filter(pk=attempt.attempt_id).update(has_ended=None)
    assert f.attempts_of(offer)[0].late_report is None
