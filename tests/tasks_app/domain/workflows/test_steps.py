"""Recorded steps: what may be reported when, what the next attempt is told, what an open step means."""

import json
from dataclasses import replace
from importlib import import_module
from typing import Any

import pytest
from django.apps import apps
from django.db import connection

from tasks_app.contract.retries import NEVER, RetryPolicy
from tasks_app.contract.rulings import Report
from tasks_app.domain.controls import replays
from tasks_app.domain.core.claims.claims import Offer
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.workflows import step_totals, steps
from tasks_app.domain.workflows.inheritance import Edits, Records
from tasks_app.errors import FailedPrecondition
from tasks_app.limits import KIB
from tasks_app.models import Step
from tasks_app.rules.attempt_items import Answer, RecordedStep, Result, StepEvent, StepItem
from tasks_app.states import Action, TaskState
from tests.tasks_app import factories as f
from tests.tasks_app.factories import SAFE, SAFE_AT_ONCE, Tenant

BEGUN, DONE, UNDONE = StepEvent
RECORDED, ALREADY, LOST = Answer.RECORDED, Answer.ALREADY, Answer.LOST


def next_attempt(tenant: Tenant) -> tuple[Offer, Result]:
    """Claimed and started by a worker that knows steps."""
    offer = f.claim_one(tenant, supports_steps=True)
    return offer, f.start_knowing_steps(tenant, offer)[0]


def code(result: Result) -> str:
    assert result.answer is Answer.INVALID
    return result.code


@pytest.mark.smoke
def test_the_next_attempt_receives_the_recorded_steps_digit_for_digit_and_in_order(tenant: Tenant):
    first = f.running(tenant, retry=SAFE_AT_ONCE)
    assert f.step(first, "price", DONE, "1.10").answer is RECORDED
    assert f.step(first, "charge", BEGUN).answer is RECORDED
    assert f.step(first, "charge", DONE, '{"id": 7}').answer is RECORDED
    assert f.step(first, "log").answer is RECORDED
    f.finish(first, Report.FAILED, retry_after_ms=0)
    _, started = next_attempt(tenant)
    assert started.steps == (
        RecordedStep("price", False, "1.10"),
        RecordedStep("charge", False, '{"id": 7}'),
        RecordedStep("log", False, "null"),
    )


@pytest.mark.parametrize("event", [DONE, UNDONE])
def test_only_workers_that_know_steps_are_offered_a_task_that_has_some(tenant: Tenant, event: StepEvent):
    """A task whose only step was undone has none."""
    offer = f.running(tenant, retry=SAFE_AT_ONCE)
    f.step(offer, "charge", BEGUN)
    assert f.step(offer, "charge", event).answer is RECORDED
    f.finish(offer, Report.FAILED, retry_after_ms=0)
    if event is DONE:
        assert f.claim_ids(tenant) == []
    assert f.claim_ids(tenant, supports_steps=event is DONE) == [offer.task.task_id]


def test_a_repeat_is_recognised_and_whatever_contradicts_the_record_is_a_conflict(tenant: Tenant):
    offer = f.running(tenant, retry=SAFE_AT_ONCE)
    said: list[tuple[str, StepEvent, str | None, Any]] = [
        ("a", BEGUN, None, RECORDED),
        ("a", BEGUN, None, ALREADY),
        ("b", BEGUN, None, "STEP_CONFLICT"),  # a is open
        ("c", DONE, "3", RECORDED),  # needs no beginning, and may be done beside
        ("a", DONE, "1", RECORDED),
        ("a", DONE, "1", ALREADY),
        ("a", DONE, "2", "STEP_CONFLICT"),
        ("a", UNDONE, None, "STEP_CONFLICT"),
        ("c", BEGUN, None, "STEP_CONFLICT"),
        ("b", UNDONE, None, "STEP_CONFLICT"),
        ("b", BEGUN, None, RECORDED),
        ("b", UNDONE, None, RECORDED),
        ("b", UNDONE, None, ALREADY),
        ("b", BEGUN, None, RECORDED),  # it had no effect: another try
    ]
    for name, event, result, expected in said:
        answer = f.step(offer, name, event, result)
        assert (answer.code if answer.answer is Answer.INVALID else answer.answer) == expected, (name, event, result)


def test_reports_of_one_message_follow_each_other(tenant: Tenant):
    offer = f.running(tenant, retry=SAFE_AT_ONCE)
    held = f.held(offer)
    stale = f.held(offer, fencing_token=offer.task.fencing_token - 1)
    items = [
        StepItem(held, "a", BEGUN), StepItem(stale, "x", DONE), StepItem(held, "a", DONE, "1"),
        StepItem(held, "a", BEGUN), StepItem(held, "b", DONE, "2"),
    ]  # fmt: skip
    answers = [result.answer for result in steps.record(items)]
    assert answers == [RECORDED, LOST, RECORDED, Answer.INVALID, RECORDED]


def test_the_next_attempt_cannot_repeat_what_an_earlier_one_did(tenant: Tenant):
    first = f.running(tenant, retry=SAFE_AT_ONCE)
    f.step(first, "charge", BEGUN)
    f.step(first, "charge", DONE, "1")
    f.finish(first, Report.FAILED, retry_after_ms=0)
    second, _ = next_attempt(tenant)
    assert code(f.step(second, "charge", BEGUN)) == "STEP_CONFLICT"
    assert code(f.step(second, "charge", DONE, "1")) == "STEP_CONFLICT"
    assert f.step(first, "charge", DONE, "1").answer is LOST


def test_a_worker_without_pages_records_at_most_a_thousand_steps_and_half_a_mebibyte(tenant: Tenant):
    offer = f.running(tenant, retry=SAFE_AT_ONCE)
    held = f.held(offer)
    many = steps.record([StepItem(held, f"step {number}", DONE) for number in range(1001)])
    assert {result.answer for result in many[:1000]} == {RECORDED}
    assert code(many[1000]) == "STEP_LIMIT"
    other = f.running(tenant, retry=SAFE_AT_ONCE)
    text = json.dumps("x" * (256 * KIB - 2))
    assert [f.step(other, name, DONE, text).answer for name in ("a", "b")] == [RECORDED, RECORDED]
    assert code(f.step(other, "c", DONE, "1")) == "STEP_LIMIT"


def test_a_step_is_refused_if_the_names_would_not_fit_into_one_answer(running: Offer, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(step_totals, "UNPAGED_BYTES_MAX", 1200)
    first, second, third = (f.step(running, letter * 128) for letter in "😀😁😂")  # 512 bytes each
    assert (first.answer, second.answer, code(third)) == (RECORDED, RECORDED, "STEP_LIMIT")


def test_steps_that_do_not_fit_alongside_others_into_one_answer_wait_for_another(tenant: Tenant):
    text = json.dumps("x" * (512 * KIB - 2))
    for _ in range(2):
        offer = f.running(tenant, retry=SAFE_AT_ONCE)
        f.step(offer, "a", DONE, text)
        f.finish(offer, Report.FAILED, retry_after_ms=0)
    offers = f.claim(tenant, limit=2, supports_steps=True).offers
    answers = f.start_knowing_steps(tenant, *offers)
    assert sorted(answer.answer.value for answer in answers) == ["LIMITED", "STARTED"]
    _, started = next_attempt(tenant)
    assert started.answer is Answer.STARTED and started.steps[0].result == text


@pytest.mark.parametrize("retry", [SAFE, NEVER], ids=["SAFE", "NEVER"])
@pytest.mark.parametrize(
    ("report", "attempt"), [(None, "LOST"), (Report.FAILED, "FAILED"), (Report.CANCELED, "CANCELED")]
)
def test_an_attempt_that_ends_with_an_open_step_leaves_a_question(
    tenant: Tenant, retry: RetryPolicy, report: Report | None, attempt: str
):
    offer = f.running(tenant, retry=retry)
    f.step(offer, "charge", BEGUN)
    if report is None:
        f.lose(offer)
    else:
        if report is Report.CANCELED:
            assert f.finish(offer, report).answer is Answer.INVALID, "nobody asked it to stop"
            f.cancel(tenant, offer)
        assert f.finish(offer, report).state is TaskState.UNKNOWN
    task = f.row(offer)
    error = json.loads(task.error)
    assert (task.state, task.error_code, error["details"]["step"]) == (TaskState.UNKNOWN, "STEP_UNKNOWN", "charge")
    assert error["details"]["begun_at"].endswith("Z")
    (told,) = f.attempts_of(offer)
    assert told.state == attempt
    assert (told.error is not None) == (report is Report.FAILED), "what the worker said is kept as evidence"


def test_a_success_is_refused_while_a_step_is_open(tenant: Tenant):
    offer = f.running(tenant, retry=SAFE_AT_ONCE)
    f.step(offer, "charge", BEGUN)
    refused = f.finish(offer)
    assert refused.answer is Answer.INVALID and "step" in (refused.message or "")
    f.step(offer, "charge", DONE)
    assert f.finish(offer).state is TaskState.SUCCEEDED


@pytest.mark.parametrize("retry", [SAFE, NEVER], ids=["SAFE", "NEVER"])
def test_a_worker_that_cannot_know_says_so_whatever_the_retry_mode(tenant: Tenant, retry: RetryPolicy):
    offer = f.running(tenant, retry=retry)
    said = f.finish(offer, Report.UNKNOWN, error_code="TIMEOUT", error_message="the provider did not answer")
    assert said.state is TaskState.UNKNOWN
    assert f.row(offer).error_code == "TIMEOUT"


def left_open(tenant: Tenant, *, canceled: bool = False) -> str:
    """An UNKNOWN task: `price` is done, `charge` is open."""
    offer = f.running(tenant, retry=NEVER)
    f.step(offer, "price", DONE, "5")
    f.step(offer, "charge", BEGUN)
    if canceled:
        f.cancel(tenant, offer)
    f.lose(offer)
    return offer.task.task_id


def test_continue_records_the_open_step_and_the_task_resumes_after_it(tenant: Tenant):
    task_id = left_open(tenant)
    before = f.row(task_id)
    f.reconcile(tenant, task_id, Decision.CONTINUE, step="charge", result='{"id": 1.0}')
    task = f.row(task_id)
    assert (task.state, task.max_attempts, task.error) == (TaskState.READY, before.max_attempts + 1, None)
    offer, started = next_attempt(tenant)
    assert started.steps == (RecordedStep("price", False, "5"), RecordedStep("charge", False, '{"id": 1.0}'))
    assert f.finish(offer).state is TaskState.SUCCEEDED


def test_retry_forgets_the_open_step_and_keeps_the_others(tenant: Tenant):
    task_id = left_open(tenant)
    before = f.row(task_id).max_attempts
    assert f.reconcile(tenant, task_id, Decision.RETRY).max_attempts == before + 1
    offer, started = next_attempt(tenant)
    assert started.steps == (RecordedStep("price", False, "5"),)
    assert f.step(offer, "charge", BEGUN).answer is RECORDED


@pytest.mark.parametrize("decision", [Decision.CONTINUE, Decision.RETRY])
def test_a_cancel_that_was_requested_before_holds_after_the_decision(tenant: Tenant, decision: Decision):
    task_id = left_open(tenant, canceled=True)
    f.reconcile(tenant, task_id, decision, step="charge" if decision is Decision.CONTINUE else None)
    assert f.state(task_id) is TaskState.CANCELED


def test_continue_needs_the_name_of_the_open_step(tenant: Tenant):
    task_id = left_open(tenant)
    with f.refused(FailedPrecondition):
        f.reconcile(tenant, task_id, Decision.CONTINUE, step="price")


@pytest.mark.parametrize(("may_read", "advice"), [(True, '; the open step is "charge"'), (False, "")])
def test_a_wrong_step_name_is_answered_with_the_open_step_if_the_caller_may_read_it(
    tenant: Tenant, may_read: bool, advice: str
):
    task_id = left_open(tenant)
    actions = tenant.principal.actions - (set() if may_read else {Action.TASKS_READ.value})
    caller = replace(tenant, principal=replace(tenant.principal, actions=actions))
    with f.refused(FailedPrecondition) as raised:
        f.reconcile(caller, task_id, Decision.CONTINUE, step="chrage")
    assert raised.value.message == f"the task has no open step with that name{advice}"
    assert raised.value.details[0].get("step") == ("charge" if may_read else None)


def test_continue_without_an_open_step_names_the_other_decisions(tenant: Tenant):
    offer = f.running(tenant, retry=NEVER)
    f.lose(offer)
    with f.refused(FailedPrecondition, "the task has no open step; decide SUCCEEDED, FAILED or RETRY"):
        f.reconcile(tenant, offer, Decision.CONTINUE, step="charge")


def test_refusing_to_replay_an_unknown_task_suggests_reconciling(tenant: Tenant):
    task_id = left_open(tenant)
    with f.refused(FailedPrecondition, "UNKNOWN cannot be replayed; reconcile it first"):
        replays.replay(tenant.principal, task_id, key="again")


@pytest.mark.parametrize("taken", [True, False])
def test_a_replay_inherits_the_completed_steps_by_default(tenant: Tenant, taken: bool):
    task_id = left_open(tenant)
    f.reconcile(tenant, task_id, Decision.FAILED)
    replayed = replays.replay(tenant.principal, task_id, key="again", steps=taken)
    assert f.claim_ids(tenant) == ([] if taken else [replayed.task_id])
    if taken:
        _, started = next_attempt(tenant)
        assert started.steps == (RecordedStep("price", False, "5"),)


@pytest.mark.parametrize(("edits", "kept"), [(Edits(), 1), (Edits(payload="2"), 0)])
def test_an_edited_replay_may_publish_other_children_in_its_branches(running: Offer, edits: Edits, kept: int):
    f.step(running, f"child {'a' * 16} of a branch", DONE, '"mail"')

    assert len(Records(running.task.task_id).inherited(edits)) == kept


def test_steps_leave_the_revision_alone_and_have_an_event_each(running: Offer):
    for event in (BEGUN, UNDONE, BEGUN, DONE):
        f.step(running, "charge", event)
    assert f.events_of(running) == ["ACCEPTED", "STARTED", "STEP_BEGUN", "STEP_UNDONE", "STEP_BEGUN", "STEP_DONE"]
    assert f.row(running).revision == 2


OLD_RECORDS = {
    '{"until":"2030-01-01T00:00:00.000000-00:00"}': "SLEEP",
    '{"until":"2029-12-31T23:59:00.000000-00:01"}': "SIGNAL",
    '{"until":"2030-01-01T00:00:00.000000Z"}': None,
    '{"since":"2029-12-31T23:59:00.000000-00:01"}': None,
}


def test_the_offset_of_an_older_sdk_becomes_the_kind_of_wait_in_the_migration(tenant, monkeypatch):
    offer = f.running(tenant)
    for number, result in enumerate(OLD_RECORDS):
        f.step(offer, f"wait {number}", result=result)

    migration = import_module("tasks_app.migrations.0067_fill_wait_kinds")
    monkeypatch.setattr(migration, "BATCH_ROWS", 3)
    migration.fill(apps, connection.schema_editor())
    assert dict(Step.objects.values_list("result", "wait_kind")) == OLD_RECORDS
