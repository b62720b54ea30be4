"""Start, renew, finish, release: gates in their order, fencing, repeats, leases, late reports."""

import contextlib
import json
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from django.conf import settings
from django.db import connection

from tasks_app.contract.rulings import Report
from tasks_app.domain.core.attempts import attempts, history
from tasks_app.domain.core.claims.claims import Offer
from tasks_app.limits import PROGRESS_EVENTS_PER_LEASE
from tasks_app.rules.attempt_items import Answer, FinishItem, RenewItem, StartItem
from tasks_app.states import Action, TaskState
from tests.support.database_proxy import DatabaseProxy, Loss, When
from tests.support.domain.claims import GATES as CLAIM_GATES
from tests.support.in_turn import in_turn
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import together
from tests.tasks_app.factories import SAFE, SAFE_AT_ONCE, SECOND, Tenant, make_tenant

pytestmark = pytest.mark.main_job

SERVER = pytest.mark.server_only("answers of COMMIT are lost between a client and a server")
LEASE_US, GRACE_US = settings.ORBIT.lease_ms * 1000, settings.ORBIT.finish_grace_ms * 1000


# -- start


@pytest.mark.usefixtures("default_leases")
def test_a_start_is_a_right_to_run_for_one_lease(tenant: Tenant, reserved: Offer):
    result = f.start(tenant, reserved)
    task = f.row(reserved)
    assert (result.answer, result.lease_until) == (Answer.STARTED, task.lease_until)
    assert task.lease_until - task.started_at == 30 * SECOND
    (attempt,) = f.attempts_of(reserved)
    assert (attempt.attempt_id, attempt.number, attempt.fencing_token, attempt.worker_name, attempt.state) == (
        reserved.task.attempt_id, 1, 1, "worker", "RUNNING"
    )  # fmt: skip
    assert (attempt.session_id, attempt.node_id) == (tenant.session_id, settings.ORBIT.node_id)


def test_a_repeated_start_is_started_again_and_counts_once(tenant: Tenant):
    f.change_queue(tenant, start_rate=(5, 60_000))
    offer = f.reserved(tenant)
    first = f.start(tenant, offer)
    with f.nothing_changes():
        assert f.start(tenant, offer) == first
    assert f.row(offer).attempts == 1


def test_a_repeated_start_after_the_lease_ran_out_is_lost(tenant: Tenant, running: Offer):
    f.expire_lease(running)
    assert f.start(tenant, running).answer is Answer.LEASE_LOST


STALE = [
    {"fencing_token": 0},
    {"fencing_token": 2},
    {"attempt_id": "f" * 32},
    {"namespace_id": "f" * 32},
    {"task_id": "f" * 32},
]


def test_a_start_that_is_not_of_this_very_reservation_is_refused_and_changes_nothing(tenant: Tenant, reserved: Offer):
    with f.nothing_changes():
        for stale in STALE:
            assert f.start(tenant, reserved, **stale).answer is Answer.LEASE_LOST, stale
    assert f.start(tenant, reserved).answer is Answer.STARTED


def test_a_reservation_that_ended_reports_how(tenant: Tenant):
    canceled, expired, released = f.submit_many(tenant, 3)
    offers = f.claim(tenant, limit=3).offers
    f.cancel(tenant, canceled)
    f.expire(expired)
    f.release(offers[2])
    answers = [result.answer for result in f.start_all(tenant, offers)]
    assert answers == [Answer.CANCELED, Answer.EXPIRED, Answer.LEASE_LOST]
    assert f.state(released) is TaskState.READY


def test_a_reservation_that_ran_out_does_not_start_even_before_a_sweep_noticed(tenant: Tenant, reserved: Offer):
    f.expire_lease(reserved)
    assert f.start(tenant, reserved).answer is Answer.LEASE_LOST
    assert f.state(reserved) is TaskState.READY, "it goes back at once"
    assert f.attempts_of(reserved) == []


# -- the gates at start, in their order


def pass_deadline(tenant: Tenant) -> None:
    f.execute("UPDATE orbit_task SET deadline_at = %s", [f.now()])


GATES: list[tuple[Callable[[Tenant], None], Answer, TaskState]] = [
    (pass_deadline, Answer.EXPIRED, TaskState.EXPIRED),
    (f.pause, Answer.QUEUE_PAUSED, TaskState.READY),
    *((close, Answer.LIMITED, TaskState.READY) for close, _ in CLAIM_GATES[1:]),
]


@pytest.mark.parametrize(("close", "answer", "state"), GATES, ids=lambda value: getattr(value, "__name__", None))
def test_a_gate_that_closed_since_the_claim_refuses_the_start(
    tenant: Tenant, close: Any, answer: Answer, state: TaskState
):
    offer = f.reserved(tenant, resource_key="k")
    close(tenant)
    assert f.start(tenant, offer).answer is answer
    task = f.row(offer)
    assert (task.state, task.attempts) == (state, 0)
    assert f.attempts_of(offer) == [], "no attempt is counted"


@pytest.mark.parametrize(("first", "second"), [GATES[:2], GATES[1:3]], ids=lambda gate: gate[0].__name__)
def test_of_two_closed_gates_the_earlier_one_answers(tenant: Tenant, reserved: Offer, first: Any, second: Any):
    second[0](tenant)
    first[0](tenant)
    assert f.start(tenant, reserved).answer is first[1]
    assert f.state(reserved) is first[2]


@pytest.mark.parametrize("credential", ["revoked", "may not consume", "of another queue"])
def test_a_start_checks_the_credential_in_its_own_transaction(tenant: Tenant, reserved: Offer, credential: str):
    credential_id = {
        "revoked": tenant.credential_id,
        "may not consume": f.make_credential(tenant, actions=[Action.WORKERS_CONNECT]).credential_id,
        "of another queue": f.make_credential(tenant, queue_ids=[tenant.queue()]).credential_id,
    }[credential]
    f.revoke(tenant)
    (result,) = attempts.move([StartItem(f.held(reserved), f.starter(tenant, credential_id=credential_id))])
    assert (result.answer, f.state(reserved)) == (Answer.LEASE_LOST, TaskState.READY)


def test_what_started_before_the_credential_was_revoked_may_finish(tenant: Tenant, running: Offer):
    f.revoke(tenant)
    assert f.finish(running).answer is Answer.COMMITTED


def test_a_lowered_limit_sends_back_as_many_as_are_too_many(tenant: Tenant):
    f.submit_many(tenant, 4)
    offers = f.claim(tenant, limit=4).offers
    f.change_queue(tenant, max_running=3)
    answers = [result.answer for result in f.start_all(tenant, offers)]
    assert sorted(answer.value for answer in answers) == ["LIMITED", "STARTED", "STARTED", "STARTED"]


def test_one_bad_item_never_spoils_the_others(tenant: Tenant):
    f.submit_many(tenant, 2)
    one, other = f.claim(tenant, limit=2).offers
    items = [StartItem(held, f.starter(tenant)) for held in (f.held(one, fencing_token=99), *[f.held(other)] * 2)]
    assert [result.answer for result in attempts.move(items)] == [Answer.LEASE_LOST, Answer.STARTED, Answer.STARTED]
    assert f.row(other).attempts == 1


# -- start budgets are exact


def test_a_budget_is_spent_at_start_and_not_before(tenant: Tenant):
    f.change_queue(tenant, start_rate=(2, 3_600_000))
    f.submit_many(tenant, 3)
    offers = f.claim(tenant, limit=2).offers
    f.release(*offers)
    offers = f.claim(tenant, limit=2).offers
    assert [result.answer for result in f.start_all(tenant, offers)] == [Answer.STARTED, Answer.STARTED]
    outcome = f.claim(tenant)
    assert (outcome.offers, outcome.reason.value) == ((), "start_rate")


def test_simultaneous_starts_spend_exactly_the_budget(tenant: Tenant):
    """What is too much goes back without an attempt."""
    f.submit_many(tenant, 12)
    offers = f.claim(tenant, limit=12).offers
    f.change_queue(tenant, start_rate=(5, 3_600_000))
    results = together([lambda offer=offer: f.start(tenant, offer) for offer in offers])
    answers = sorted(result.answer.value for result in results)
    assert answers == ["LIMITED"] * 7 + ["STARTED"] * 5
    assert len(f.rows_of("orbit_attempt")) == 5


def test_a_start_that_others_always_beat_to_the_budget_is_limited_and_goes_back(tenant: Tenant):
    """The error of the last try once reached the worker as INTERNAL."""
    f.change_queue(tenant, start_rate=(5, 3_600_000))
    other_queue = f.make_queue(tenant)
    f.submit(tenant)
    f.submit(tenant, queue_id=other_queue)
    limited, free = f.claim_one(tenant), f.claim_one(tenant, queue_ids=[other_queue])
    with somebody_is_faster(tenant):
        results = f.start_all(tenant, [limited, free])
    assert [result.answer for result in results] == [Answer.LIMITED, Answer.STARTED]
    assert f.row(limited).state is TaskState.READY


@contextlib.contextmanager
def somebody_is_faster(tenant: Tenant) -> Iterator[None]:
    """Whenever a task starts, the budget of the queue is spent between the look at it and its update."""
    spend = "UPDATE orbit_queue SET start_level = 0, start_level_at = start_level_at + 1000000000000"
    body = f"{spend} WHERE queue_id = '{tenant.queue_id}'"
    drop = "DROP TRIGGER faster"
    if connection.vendor == "postgresql":
        f.execute(f"CREATE FUNCTION faster() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN {body}; RETURN NULL; END$$")
        body, drop = "EXECUTE FUNCTION faster()", "DROP FUNCTION faster CASCADE"
    elif connection.vendor == "sqlite":
        body = f"BEGIN {body}; END"
    f.execute(f"CREATE TRIGGER faster AFTER UPDATE ON orbit_task FOR EACH ROW {body}")
    try:
        yield
    finally:
        f.execute(drop)


# -- leases


@in_turn(
    ("fields", "lease_us"),
    [
        ({}, LEASE_US),
        ({"expires_in_ms": 3_600_000}, LEASE_US),
        ({"attempt_timeout_ms": 10_000}, 10 * SECOND + GRACE_US),
        ({"attempt_timeout_ms": 86_400_000}, LEASE_US),
    ],
)
def test_the_first_lease_reaches_no_further_than_time_out_and_grace(tenant: Tenant, fields: Any, lease_us: int):
    task = f.row(f.running(tenant, **fields))
    assert task.lease_until - task.started_at == lease_us


def test_the_first_lease_reaches_no_further_than_the_deadline_and_grace(tenant: Tenant):
    offer = f.reserved(tenant, expires_in_ms=10_000)
    assert f.start(tenant, offer).lease_until == f.row(offer).deadline_at + GRACE_US


def test_a_renewal_gives_a_whole_lease_from_now(running: Offer):
    f.set_columns(running, lease_until=f.now() + SECOND)
    before = f.now()
    result = f.renew(running)
    assert (result.answer, result.cancel_requested) == (Answer.RENEWED, False)
    assert before + LEASE_US <= result.lease_until <= f.now() + LEASE_US
    assert f.row(running).lease_until == result.lease_until


@pytest.mark.parametrize("limit", ["deadline_at", "attempt_timeout"])
def test_a_renewal_reaches_no_further_than_the_limit_and_its_grace(tenant: Tenant, limit: str):
    offer = f.running(tenant, expires_in_ms=3_600_000, attempt_timeout_ms=3_600_000)
    soon = f.now() + 2 * SECOND
    if limit == "deadline_at":
        f.set_columns(offer, deadline_at=soon, lease_until=soon)
    else:
        f.set_columns(offer, started_at=soon - 3_600 * SECOND, lease_until=soon)
    assert f.renew(offer).lease_until == soon + GRACE_US


def test_a_renewal_never_shortens_a_lease(running: Offer):
    far = f.now() + 2 * LEASE_US
    f.set_columns(running, lease_until=far)
    assert f.renew(running).lease_until == far


def test_a_renewal_reports_a_cancel(tenant: Tenant, running: Offer):
    f.cancel(tenant, running)
    assert f.renew(running).cancel_requested is True


def test_a_lease_that_ran_out_is_not_renewed_even_before_a_sweep_noticed(running: Offer):
    f.expire_lease(running)
    assert f.renew(running).answer is Answer.LOST
    assert f.finish(running).answer is Answer.LOST


def test_progress_is_kept_on_the_attempt_and_reported_as_an_event(running: Offer):
    f.renew(running, percent=10, message="a")
    f.renew(running, percent=90)
    (attempt,) = f.attempts_of(running)
    assert (attempt.progress_percent, attempt.progress_message) == (90, None)
    progress = [json.loads(row.data) for row in f.rows_of("orbit_event", "type = 'PROGRESS' ORDER BY event_id")]
    assert progress == [{"percent": 10, "message": "a"}, {"percent": 90, "message": None}]


def test_several_renewals_of_one_attempt_in_one_message_are_all_answered(tenant: Tenant):
    """An old and a new connection may renew the same attempt at the same moment."""
    one, other = f.held(f.running(tenant)), f.held(f.running(tenant))
    items = [RenewItem(one), RenewItem(one, percent=5), RenewItem(other), RenewItem(one)]
    assert [result.answer for result in attempts.renew(items)] == [Answer.RENEWED] * 4


def test_only_the_holder_of_the_attempt_can_change_it(tenant: Tenant, running: Offer, reserved: Offer):
    with f.nothing_changes():
        for stale in STALE:
            results = attempts.renew([RenewItem(f.held(running, **stale))])
            results += attempts.move([FinishItem(f.held(running, **stale), Report.SUCCEEDED)])
            results += f.release(reserved, **stale)
            assert [result.answer for result in results] == [Answer.LOST] * 3, stale


def test_an_offer_is_not_a_right_to_run(reserved: Offer):
    with f.nothing_changes():
        assert (f.renew(reserved).answer, f.finish(reserved).answer) == (Answer.LOST, Answer.LOST)


def test_progress_reported_all_the_time_is_kept_but_leaves_few_events(tenant: Tenant):
    """A handler that told it in a loop wrote hundreds of events a second."""
    offer = f.running(tenant, retry=SAFE_AT_ONCE)
    for percent in range(10):
        assert f.renew(offer, percent=percent, message="on the way").answer is Answer.RENEWED
    assert f.events_of(offer).count("PROGRESS") == PROGRESS_EVENTS_PER_LEASE
    assert f.attempts_of(offer)[0].progress_percent == 9
    f.finish(offer, Report.FAILED)
    again = f.run_one(tenant)
    f.renew(again, percent=1)
    assert f.events_of(offer).count("PROGRESS") == PROGRESS_EVENTS_PER_LEASE + 1, "another attempt is heard at once"


# -- finish


@pytest.mark.parametrize(("sent", "kept"), [('{"n": 1.10}', '{"n": 1.10}'), (None, "null")])
def test_a_finish_answers_after_the_commit_with_state_and_revision(running: Offer, sent: str | None, kept: str):
    result = f.finish(running, result=sent)
    task = f.row(running)
    assert (result.answer, result.state, result.revision) == (Answer.COMMITTED, TaskState.SUCCEEDED, task.revision)
    assert (task.result, task.finished_at is not None) == (kept, True)


@pytest.mark.parametrize("report", [Report.SUCCEEDED, Report.FAILED])
def test_a_repeat_of_the_very_same_report_gets_the_same_answer(running: Offer, report: Report):
    first = f.finish(running, report)
    with f.nothing_changes():
        again = f.finish(running, report)
        assert (again.answer, again.state, again.revision) == (Answer.ALREADY, first.state, first.revision)


def test_a_repeat_within_one_message_is_a_repeat(running: Offer):
    results = attempts.move([f.report_of(running), f.report_of(running), f.report_of(running, Report.FAILED)])
    assert [result.answer for result in results] == [Answer.COMMITTED, Answer.ALREADY, Answer.LOST]


def test_a_report_that_failed_and_was_retried_is_known_as_a_repeat_later(tenant: Tenant):
    old = f.running(tenant, retry=f.SAFE_AT_ONCE)
    f.finish(old, Report.FAILED)
    f.run_one(tenant)
    again = f.finish(old, Report.FAILED)
    assert (again.answer, again.state) == (Answer.ALREADY, TaskState.RUNNING)


@pytest.mark.parametrize("report", [Report.SUCCEEDED, Report.FAILED])
def test_another_report_of_a_finished_attempt_is_lost_and_kept_as_evidence(running: Offer, report: Report):
    f.finish(running, result="1")
    before = f.row(running)
    assert f.finish(running, report, result="2").answer is Answer.LOST
    assert f.row(running) == before
    (attempt,) = f.attempts_of(running)
    assert json.loads(attempt.late_report)["outcome"] == report.name
    assert attempt.late_report_at is not None


def test_only_the_first_late_report_is_kept(running: Offer):
    f.finish(running)
    for result in ('"first"', '"second"'):
        f.finish(running, result=result)
    (attempt,) = f.attempts_of(running)
    assert json.loads(attempt.late_report)["result"] == '"first"'


def test_a_report_of_a_lost_attempt_changes_no_state(running: Offer):
    f.lose(running)
    assert f.finish(running, result="1").answer is Answer.LOST
    assert f.state(running) is TaskState.UNKNOWN
    (attempt,) = f.attempts_of(running)
    assert attempt.state == "LOST"
    assert json.loads(attempt.late_report) == {"outcome": "SUCCEEDED", "result": "1", "error": None}


def test_the_first_worker_that_finishes_with_its_old_token_frees_no_permit(tenant: Tenant):
    """Solid Queue PR 761: a limit of 1 stays 1."""
    f.submit_many(tenant, 2, resource_key="k", retry=SAFE)
    old = f.run_one(tenant)
    f.lose(old)
    second = f.run_one(tenant)
    assert second.task.task_id != old.task.task_id, "the lost one backs off"
    assert f.finish(old).answer is Answer.LOST
    assert f.key_row(tenant).held == 1


def test_several_attempts_finish_in_one_transaction_each_in_its_own_way(tenant: Tenant):
    for number in range(4):
        f.submit(tenant, retry=SAFE, resource_key=f"k{number % 2}" if number < 2 else None)
    offers = f.run_all(tenant, 4)
    reports = [
        f.report_of(offers[0]),
        f.report_of(offers[1], Report.FAILED),
        f.report_of(offers[2], Report.CANCELED),
        f.report_of(offers[3], Report.FAILED, retryable=False),
    ]
    results = attempts.move(reports)
    assert [(result.answer, result.state) for result in results] == [
        (Answer.COMMITTED, TaskState.SUCCEEDED),
        (Answer.COMMITTED, TaskState.SCHEDULED),
        (Answer.INVALID, None),
        (Answer.COMMITTED, TaskState.FAILED),
    ]


# -- release


def test_a_release_keeps_the_position_in_the_queue_and_counts_no_attempt(tenant: Tenant):
    first, _ = f.submit(tenant), f.submit(tenant)
    available_at = f.row(first).available_at
    offer = f.claim_one(tenant)
    assert [result.answer for result in f.release(offer)] == [Answer.RELEASED]
    task = f.row(first)
    assert (task.state, task.attempts, task.available_at) == (TaskState.READY, 0, available_at)
    assert f.claim_ids(tenant) == [first]


def test_a_release_is_done_once(reserved: Offer):
    assert [result.answer for result in f.release(reserved, reserved)] == [Answer.RELEASED, Answer.LOST]
    assert [result.answer for result in f.release(reserved)] == [Answer.LOST]


def test_what_runs_cannot_be_released(running: Offer):
    assert [result.answer for result in f.release(running)] == [Answer.LOST]
    assert f.state(running) is TaskState.RUNNING


# -- who held it, found again


def test_an_attempt_is_found_by_its_id_in_its_own_namespace_only(tenant: Tenant, running: Offer):
    attempt_id = running.task.attempt_id
    assert history.locate(tenant.namespace_id, [attempt_id, "f" * 32]) == {attempt_id: running.task.task_id}
    assert history.locate(make_tenant().namespace_id, [attempt_id]) == {}
    assert history.locate(tenant.namespace_id, []) == {}


# -- lost answers of COMMIT


@SERVER
@pytest.mark.parametrize("when", When)
def test_a_start_whose_answer_was_lost_starts_once(tenant: Tenant, proxy: DatabaseProxy, when: When):
    f.change_queue(tenant, start_rate=(5, 3_600_000))
    offer = f.reserved(tenant)
    proxy.lose(Loss(when))
    assert f.start(tenant, offer).answer is Answer.STARTED
    assert proxy.lost[0].committed is (when is When.AFTER)
    assert (f.row(offer).attempts, len(f.attempts_of(offer))) == (1, 1)
    queue = f.queue_row(tenant.queue_id)
    assert queue.start_level == 4 * queue.start_rate_per_ms * 1000, "spent once"


@SERVER
@pytest.mark.parametrize("when", When)
def test_a_finish_whose_answer_was_lost_reports_the_stored_outcome(tenant: Tenant, proxy: DatabaseProxy, when: When):
    offer = f.running(tenant)
    proxy.lose(Loss(when))
    result = f.finish(offer)
    assert result.answer is (Answer.ALREADY if when is When.AFTER else Answer.COMMITTED)
    assert (result.state, result.revision) == (TaskState.SUCCEEDED, f.row(offer).revision)
    assert f.events_of(offer) == ["ACCEPTED", "STARTED", "SUCCEEDED"]


@SERVER
@pytest.mark.parametrize("when", When)
def test_a_release_whose_answer_was_lost_takes_effect_once(tenant: Tenant, proxy: DatabaseProxy, when: When):
    offer = f.reserved(tenant, resource_key="k")
    proxy.lose(Loss(when))
    (result,) = f.release(offer)
    # After it took effect nothing is held any more: LOST is what the holder may rely on, the task is in line.
    assert result.answer is (Answer.LOST if when is When.AFTER else Answer.RELEASED)
    assert f.state(offer) is TaskState.READY
