"""UNKNOWN tasks that workers resolve: inquiries, the final state of atomic tasks, and late results."""

import json
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from tasks_app.contract.retries import RetryPolicy
from tasks_app.contract.rulings import Report
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.core.attempts import attempts
from tasks_app.domain.core.claims.claims import Offer
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.core.records.inquiry_rows import open_inquiry
from tasks_app.domain.core.records.rows import lock_own
from tasks_app.domain.inquiries import answering, asking
from tasks_app.domain.inquiries.status import needs_person
from tasks_app.domain.workflows import steps
from tasks_app.domain.workflows.trees import Cancel, Outcome, Scope, cancel_tasks
from tasks_app.errors import FailedPrecondition, Unauthenticated
from tasks_app.models import AuditEntry, Inquiry, Task
from tasks_app.rules.attempt_items import UNDECLARED, Answer, Declaration, ErrorReport, StartItem, StepEvent, StepItem
from tasks_app.rules.inquiries import Call
from tasks_app.states import Finding, InquiryKind, TaskState
from tests.support.domain.inquiries import ATOMIC, RECONCILES, Worker, let_pass
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import together
from tests.tasks_app.factories import Tenant

S = TaskState
SLOW_RETRY = RetryPolicy.safe(max_attempts=3, initial_backoff_ms=600_000, max_backoff_ms=600_000)
TOO_LARGE = json.dumps("x" * 600_000)


@pytest.fixture(autouse=True)
def lease_within_the_waiting_time(settings: Any) -> None:
    settings.ORBIT = replace(settings.ORBIT, lease_ms=120_000)


@pytest.fixture
def worker(tenant: Tenant) -> Worker:
    return Worker(tenant, RECONCILES)


@pytest.fixture
def atomic(tenant: Tenant) -> Worker:
    return Worker(tenant, ATOMIC)


def is_left_to_operator(task: f.Task) -> bool:
    return Task.objects.filter(needs_person(f.now()), pk=f.id_of(task), state=S.UNKNOWN).exists()


def lose_in_step(offer: Offer, name: str = "charge") -> None:
    steps.record([StepItem(f.held(offer), name, StepEvent.BEGUN, reconcile_after_ms=120_000)])
    f.lose(offer)


def test_done_counts_at_once_and_is_audited(worker: Worker):
    task = worker.lose()
    assert not is_left_to_operator(task)
    assert worker.answer(Finding.DONE, result="1.10") is Answer.COMMITTED
    assert (f.state(task), f.row(task).result, f.events_of(task)[-1]) == (S.SUCCEEDED, "1.10", "RECONCILED")
    entry = AuditEntry.objects.get(action="task.reconcile_succeeded")
    assert json.loads(entry.data) == {"decision": "SUCCEEDED", "source": "INQUIRY"}


def time_out(offer: Offer) -> None:
    f.pass_attempt_timeout(offer)
    f.finish(offer, Report.CANCELED)


@pytest.mark.parametrize("end", [f.lose, time_out, lambda offer: f.finish(offer, Report.FAILED)])
def test_a_task_with_retries_is_repeated_only_after_not_done(worker: Worker, end: Callable[[Offer], object]):
    task = worker.run(retry=f.SAFE_AT_ONCE, attempt_timeout_ms=600_000)
    end(task)
    assert f.state(task) is S.UNKNOWN
    let_pass(121)
    worker.answer(Finding.NOT_DONE)
    assert f.state(task) is S.READY


def test_a_lost_task_whose_retries_are_used_up_is_asked_about(worker: Worker):
    task = worker.lose(retry=RetryPolicy.safe(max_attempts=1))
    worker.answer(Finding.DONE)
    assert f.state(task) is S.SUCCEEDED


def test_a_final_failure_of_a_task_with_retries_needs_no_inquiry(worker: Worker):
    task = worker.run(retry=f.SAFE)
    f.finish(task, Report.FAILED, retryable=False)
    assert (f.state(task), Inquiry.objects.count()) == (S.FAILED, 0)


def test_a_restored_task_with_retries_is_asked_about_before_it_starts(tenant: Tenant, worker: Worker):
    recovered_at = f.now()
    f.set_columns(f.submit(tenant, retry=f.SAFE), fencing_token=recovered_at, restored_at=recovered_at)
    starter = f.starter(tenant, declarations=worker.respondent.handlers)
    offer = f.claim_one(tenant, starter=starter)

    (result,) = attempts.move([StartItem(f.held(offer), starter)])

    assert (result.answer, f.state(offer), f.row(offer).attempts) == (Answer.LEASE_LOST, S.UNKNOWN, 0)
    Inquiry.objects.update(heard_at=0, runs_until=0)
    worker.answer(Finding.NOT_DONE)
    assert f.state(worker.start()) is S.RUNNING


def test_failed_stores_the_error(worker: Worker):
    task = worker.lose()
    worker.answer(Finding.FAILED, error=ErrorReport("DECLINED", "no funds"))
    assert (f.state(task), f.row(task).error_code) == (S.FAILED, "DECLINED")


def test_not_done_counts_only_if_the_call_began_after_the_waiting_time(worker: Worker):
    task = worker.lose()
    question = worker.take()
    ended_during_call = question.call.began_at + 1
    Inquiry.objects.update(heard_at=ended_during_call - 120 * f.SECOND, runs_until=0)
    assert worker.answer(Finding.NOT_DONE, question) is Answer.RECORDED
    let_pass(1)
    assert worker.answer(Finding.NOT_DONE) is Answer.COMMITTED
    assert f.state(task) is S.READY


@pytest.mark.parametrize(
    "report", [f.renew, lambda task: f.finish(task, Report.FAILED), lambda task: f.step(task, "a")]
)
def test_a_message_from_the_lost_attempt_restarts_the_wait(worker: Worker, report: Callable):
    task = worker.lose()
    let_pass(120)
    question = worker.take()
    assert report(task).answer is Answer.LOST
    assert worker.answer(Finding.NOT_DONE, question) is Answer.RECORDED


def test_an_attempt_that_still_runs_outlasts_a_short_wait(tenant: Tenant):
    worker = Worker(tenant, Declaration(reconcile_after_ms=0))
    task = worker.lose()
    let_pass(120)
    f.renew(task)
    assert worker.answer(Finding.NOT_DONE) is Answer.RECORDED


@pytest.mark.parametrize("lose", [f.lose, lose_in_step])
def test_an_operator_decides_after_three_retries(tenant: Tenant, worker: Worker, lose: Callable):
    task, answers = f.submit(tenant), []
    for _ in range(4):
        lose(worker.start())
        let_pass(120)
        answers.append(worker.answer(Finding.NOT_DONE))
    assert answers == [Answer.COMMITTED] * 3 + [Answer.RECORDED]
    assert is_left_to_operator(task)
    f.reconcile(tenant, task, Decision.RETRY)
    lose_in_step(worker.start(), "another step")
    let_pass(120)
    assert worker.answer(Finding.NOT_DONE) is Answer.COMMITTED


def test_orbit_asks_with_backoff_for_a_day(worker: Worker):
    task, pauses = worker.lose(), []
    for _ in range(11):
        worker.answer(Finding.UNDECIDED, error=ErrorReport("Timeout", "no reply"))
        inquiry = Inquiry.objects.get()
        pauses.append((inquiry.due_at - inquiry.answered_at).seconds)
        let_pass(600)
    assert (pauses, inquiry.message) == ([1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 600], "Timeout: no reply")
    let_pass(86_400)
    worker.answer(Finding.UNDECIDED)
    assert is_left_to_operator(task)


def test_an_inquiry_that_no_worker_takes_needs_an_operator(worker: Worker):
    task = worker.lose()
    let_pass(301)
    assert is_left_to_operator(task)


@pytest.mark.parametrize("end", [S.CANCELED, S.EXPIRED])
@pytest.mark.parametrize(
    ("lose", "finding"), [(f.lose, Finding.NOT_DONE), (lose_in_step, Finding.NOT_DONE), (lose_in_step, Finding.DONE)]
)
def test_a_stopped_task_is_not_restarted(tenant: Tenant, worker: Worker, end: S, lose: Callable, finding: Finding):
    task = worker.run()
    f.cancel(tenant, task) if end is S.CANCELED else f.pass_deadline(task)
    lose(task)
    let_pass(120)
    worker.answer(finding)
    assert f.state(task) is end


def test_a_child_of_a_canceled_parent_is_not_restarted(tenant: Tenant, worker: Worker):
    parent = worker.run()
    child = worker.lose(**f.child_of(parent))
    f.cancel(tenant, parent)
    let_pass(120)
    worker.answer(Finding.NOT_DONE)
    assert is_left_to_operator(child)


def test_an_unanswered_inquiry_is_asked_again_and_the_first_decision_wins(worker: Worker):
    worker.lose()
    slow = worker.take()
    assert worker.take() is None
    let_pass(60)
    second = worker.take()
    assert [worker.answer(Finding.DONE, one) for one in (slow, second)] == [Answer.COMMITTED, Answer.LOST]


def test_one_of_two_concurrent_answers_decides(worker: Worker):
    task, slow = worker.lose(), worker.take()
    let_pass(120)
    second = worker.take()
    done, not_done = together(
        [lambda: worker.answer(Finding.DONE, slow), lambda: worker.answer(Finding.NOT_DONE, second)]
    )
    assert {done, not_done} == {Answer.COMMITTED, Answer.LOST}
    assert f.state(task) is (S.SUCCEEDED if done is Answer.COMMITTED else S.READY)
    assert f.events_of(task).count("RECONCILED") == 1


def test_either_an_answer_or_a_concurrent_operator_decides(tenant: Tenant, worker: Worker):
    task, question = worker.lose(), worker.take()
    answer, decision = together(
        [lambda: worker.answer(Finding.DONE, question), lambda: f.reconcile(tenant, task, Decision.RETRY)]
    )
    outcome = answer, isinstance(decision, FailedPrecondition), f.state(task)
    assert outcome in {(Answer.COMMITTED, True, S.SUCCEEDED), (Answer.LOST, False, S.READY)}
    assert f.events_of(task).count("RECONCILED") == 1


def test_an_answer_about_an_earlier_attempt_changes_nothing(tenant: Tenant, worker: Worker):
    task, old = worker.lose(), worker.take()
    f.reconcile(tenant, task, Decision.RETRY)
    f.lose(worker.start())
    assert worker.take() is not None
    with f.nothing_changes():
        assert worker.answer(Finding.DONE, old) is Answer.LOST


def test_a_worker_cannot_decide_an_attempt_that_did_not_ask(tenant: Tenant, worker: Worker):
    task, old = worker.lose(), worker.take()
    f.reconcile(tenant, task, Decision.RETRY)
    f.lose(Worker(tenant, UNDECLARED).start())
    assert worker.take() is None and is_left_to_operator(task)
    assert worker.answer(Finding.DONE, replace(old, call=Call(f.row(task).revision, old.call.began_at))) is Answer.LOST


@pytest.mark.parametrize("afterwards", ["queued", "lost again", "pruned"])
def test_an_inquiry_that_an_older_node_left_open_is_closed(tenant: Tenant, worker: Worker, afterwards: str):
    task = worker.lose()
    let_pass(1)
    f.reconcile(tenant, task, Decision.RETRY)
    if afterwards == "lost again":
        f.lose(Worker(tenant, UNDECLARED).start())
    Inquiry.objects.update(due_at=0, task_id="0" * 32 if afterwards == "pruned" else f.id_of(task))
    assert worker.take() is None
    assert not run_transaction(asking.due_subjects)


def test_only_a_worker_with_the_queue_and_the_declaration_answers(tenant: Tenant, worker: Worker, atomic: Worker):
    worker.lose()
    others = [atomic, Worker(tenant, UNDECLARED), Worker(f.make_tenant(), RECONCILES)]
    assert [other.take() for other in others] == [None] * 3
    question = worker.take()
    assert {other.answer(Finding.DONE, question) for other in others} == {Answer.LOST}
    f.revoke(tenant)
    with f.refused(Unauthenticated):
        worker.answer(Finding.DONE, question)


def test_an_open_step_needs_its_own_declaration(worker: Worker):
    task = worker.run()
    f.step(task, "charge", StepEvent.BEGUN)
    f.lose(task)
    assert is_left_to_operator(task)


def test_a_step_result_beyond_the_limit_decides_nothing(worker: Worker):
    lose_in_step(worker.run())
    with f.nothing_changes():
        assert worker.answer(Finding.DONE, result=TOO_LARGE) is Answer.INVALID
    assert "must not exceed" in Inquiry.objects.get().message


@pytest.mark.parametrize(("declared", "state"), [(RECONCILES, S.UNKNOWN), (ATOMIC, S.READY)])
def test_a_restored_task_without_attempts_is_asked_about(tenant: Tenant, declared: Declaration, state: S):
    task = f.submit(tenant)

    def restore(tx: Tx) -> None:
        ledger, row = Ledger(tx), lock_own(tx, tenant.principal, task)
        ledger.move(row, S.UNKNOWN)
        open_inquiry(tx, row, InquiryKind.RESTORED)
        ledger.flush()

    run_transaction(restore)
    assert Worker(tenant, UNDECLARED).take() is None and not is_left_to_operator(task)
    Worker(tenant, declared).answer(Finding.NOT_DONE)
    assert f.state(task) is state and not is_left_to_operator(task)


# -- Atomic tasks

# What happens to a task that is READY after a lost attempt, and how it would end.
ENDINGS: dict[str, tuple[Callable[[Worker, Offer], object], S]] = {
    "canceled": (lambda w, task: f.cancel(w.tenant, task), S.CANCELED),
    "canceled twice": (lambda w, task: (f.cancel(w.tenant, task), f.cancel(w.tenant, task)), S.CANCELED),
    "canceled while reserved": (lambda w, task: f.cancel(w.tenant, f.claim_one(w.tenant)), S.CANCELED),
    "canceled in a wait": (lambda w, task: (f.wait(w.start(), "go"), f.cancel(w.tenant, task)), S.CANCELED),
    "expired by a sweep": (lambda w, task: f.expire(task), S.EXPIRED),
    "expired by a claim": (lambda w, task: (f.pass_deadline(task), f.claim(w.tenant)), S.EXPIRED),
    "fails": (lambda w, task: f.finish(w.start(), Report.FAILED, retryable=False), S.FAILED),
}


@pytest.mark.parametrize("finding", [Finding.DONE, Finding.NOT_DONE])
@pytest.mark.parametrize("case", ENDINGS)
def test_a_lost_atomic_attempt_is_checked_before_the_task_ends(atomic: Worker, case: str, finding: Finding):
    task, (act, intended) = atomic.lose(retry=f.SAFE_AT_ONCE, resource_key="k", fairness_key="a"), ENDINGS[case]
    assert f.state(task) is S.READY
    act(atomic, task)
    assert f.state(task) is S.UNKNOWN and not is_left_to_operator(task)
    atomic.answer(finding)
    assert f.state(task) is (S.SUCCEEDED if finding is Finding.DONE else intended)


def cancel_in_bulk(tenant: Tenant, task: Offer) -> Outcome:
    done = cancel_tasks(tenant.principal, {f.id_of(task): Cancel(SYSTEM, scope=Scope.CHILDREN)})
    return done.outcomes[f.id_of(task)]


def cancel_family(tenant: Tenant, task: Offer) -> None:
    f.cancel(tenant, task, scope=Scope.CHILDREN)


def test_a_bulk_cancellation_of_a_lost_atomic_attempt_can_be_repeated(tenant: Tenant, atomic: Worker):
    task = atomic.lose(retry=SLOW_RETRY)
    assert [cancel_in_bulk(tenant, task) for _ in range(2)] == [Outcome.REQUESTED] * 2
    atomic.answer(Finding.NOT_DONE)
    assert f.state(task) is S.CANCELED


@pytest.mark.parametrize("cancel", [cancel_in_bulk, cancel_family])
@pytest.mark.parametrize(("finding", "end"), [(Finding.DONE, S.SUCCEEDED), (Finding.NOT_DONE, S.CANCELED)])
def test_a_lost_atomic_child_is_checked_when_its_family_is_canceled(
    tenant: Tenant, atomic: Worker, cancel: Callable, finding: Finding, end: S
):
    parent = f.running(tenant)
    child = atomic.lose(retry=SLOW_RETRY, **f.child_of(parent))
    cancel(tenant, parent)
    assert f.state(child) is S.UNKNOWN and not is_left_to_operator(child)
    atomic.answer(finding)
    assert f.state(child) is end


@pytest.mark.parametrize("retry", [f.NEVER, RetryPolicy.safe(max_attempts=1)])
def test_a_lost_last_attempt_fails_only_if_it_did_not_commit(atomic: Worker, retry: RetryPolicy):
    task = atomic.lose(retry=retry)
    atomic.answer(Finding.NOT_DONE)
    assert (f.state(task), f.row(task).error_code) == (S.FAILED, "WORKER_LOST")


def test_an_uncertain_commit_is_retried_and_remembered(tenant: Tenant, atomic: Worker):
    task = atomic.run(retry=SLOW_RETRY)
    assert f.finish(task, Report.UNKNOWN, error_code="NO_REPLY").state is S.SCHEDULED
    assert f.cancel(tenant, task).state is S.UNKNOWN


def test_an_atomic_attempt_that_a_drain_has_stopped_may_have_committed(tenant: Tenant, atomic: Worker):
    last, retried = atomic.run(retry=RetryPolicy.safe(max_attempts=1)), atomic.run(retry=SLOW_RETRY)
    for task in (last, retried):
        f.finish(task, Report.LEASE_ENDED, error_code="DRAIN_EXPIRED")
        f.lose(task)
    assert (f.state(last), f.state(retried)) == (S.UNKNOWN, S.READY)
    assert f.cancel(tenant, retried).state is S.UNKNOWN


def test_a_drain_that_stops_an_open_step_leaves_the_task_unknown(worker: Worker):
    task = worker.run(retry=SLOW_RETRY)
    f.step(task, "charge", StepEvent.BEGUN)
    f.finish(task, Report.LEASE_ENDED, error_code="DRAIN_EXPIRED")
    f.lose(task)
    assert (f.state(task), f.row(task).error_code, f.row(task).losses) == (S.UNKNOWN, "STEP_UNKNOWN", 0)


def test_certain_failures_need_no_inquiry(atomic: Worker):
    f.finish(atomic.run(retry=f.SAFE_AT_ONCE), Report.FAILED)
    assert f.finish(atomic.start(), Report.FAILED, retryable=False).state is S.FAILED


def test_a_task_is_checked_while_another_holds_its_resource_key(tenant: Tenant, atomic: Worker):
    task = atomic.lose(retry=SLOW_RETRY, resource_key="k")
    atomic.run(resource_key="k")
    f.expire(task)
    atomic.answer(Finding.NOT_DONE)
    assert (f.state(task), f.key_row(tenant).held) == (S.EXPIRED, 1)


# -- Late results


def report_late(tenant: Tenant, task: Offer) -> Answer:
    answering.expire_leases([f.held(task)])
    return answering.accept_success(f.report_of(task, result="7"), f.starter(tenant)).answer


@pytest.mark.parametrize("lose", [f.lose, f.expire_lease])
@pytest.mark.parametrize("declared", [UNDECLARED, RECONCILES, ATOMIC])
def test_a_late_success_resolves_the_task(tenant: Tenant, declared: Declaration, lose: Callable):
    worker = Worker(tenant, declared)
    task = worker.run()
    lose(task)
    assert [report_late(tenant, task) for _ in range(2)] == [Answer.COMMITTED, Answer.ALREADY]
    assert (f.row(task).result, f.events_of(task)[-2:], worker.take()) == ("7", ["UNKNOWN", "RECONCILED"], None)


@pytest.mark.parametrize("lose", [f.lose, f.expire_lease])
def test_only_the_late_successes_of_unknown_tasks_need_a_decision(tenant: Tenant, lose: Callable):
    unknown = [Worker(tenant, declared).run() for declared in (UNDECLARED, ATOMIC)]
    retried = f.running(tenant, retry=SLOW_RETRY)
    for task in (*unknown, retried):
        lose(task)

    decidable = answering.expire_leases([f.held(task) for task in (*unknown, retried, retried)])

    assert decidable == {task.task.task_id for task in unknown}
    assert (f.state(retried), f.row(retried).losses) == (S.SCHEDULED, 1)


@pytest.mark.server_only("SQLite has no round trips")
def test_many_late_reports_take_as_many_round_trips_as_one(tenant: Tenant):
    def round_trips(count: int) -> int:
        tasks = [f.running(tenant, retry=SLOW_RETRY) for _ in range(count)]
        for task in tasks:
            f.expire_lease(task)
        with CaptureQueriesContext(connection) as packets:
            assert {result.answer for result in attempts.move(list(map(f.report_of, tasks)))} == {Answer.LOST}
            assert answering.expire_leases(list(map(f.held, tasks))) == set()
        return len(packets)

    assert round_trips(10) == round_trips(1)


def test_a_late_success_changes_no_task_with_a_decision_or_a_newer_attempt(tenant: Tenant, worker: Worker):
    task = worker.lose()
    for act in (lambda: f.reconcile(tenant, task, Decision.RETRY), lambda: f.lose(worker.start())):
        act()
        with f.nothing_changes():
            assert report_late(tenant, task) is Answer.LOST


@pytest.mark.parametrize("lose", [f.lose, f.expire_lease])
def test_only_the_result_of_the_open_step_resolves_it(tenant: Tenant, lose: Callable):
    task, starter = f.running(tenant), f.starter(tenant)
    f.step(task, "charge", StepEvent.BEGUN)
    lose(task)
    done = StepItem(f.held(task), "charge", StepEvent.DONE, "7")
    assert not answering.accept_step(replace(done, name="other"), starter)
    assert not answering.accept_step(replace(done, result=TOO_LARGE), starter)
    assert f.state(task) is S.UNKNOWN and report_late(tenant, task) is Answer.LOST
    assert answering.accept_step(done, starter)
    assert (f.state(task), [step.result for step in f.rows_of("orbit_step")]) == (S.READY, ["7"])
