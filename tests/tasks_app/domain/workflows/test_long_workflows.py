"""A workflow with many or large steps: its limits, its pages, and what a step and a resume cost."""

import json
from collections.abc import Iterable
from itertools import batched

import pytest

from tasks_app.contract.rulings import Report
from tasks_app.domain.controls import replays
from tasks_app.domain.core.attempts import attempts
from tasks_app.domain.core.claims.claims import Offer
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.core.sweeps.sweeps import sweep_due
from tasks_app.domain.upkeep.erasure import erase_due
from tasks_app.domain.workflows import step_reads, step_totals, steps
from tasks_app.errors import FailedPrecondition
from tasks_app.limits import FRAME_BYTES_MAX, KIB
from tasks_app.models import Attempt, Step
from tasks_app.rules.attempt_items import Answer, FetchItem, Result, StartItem, StepEvent, StepItem
from tasks_app.states import Steps, TaskState
from tests.support.domain.query_costs import assert_not_more, work_of
from tests.tasks_app import factories as f
from tests.tasks_app.factories import Tenant
from workers_app.protocol import server_messages

BEGUN, DONE, UNDONE = StepEvent


def text_of(size: int, letter: str = "x") -> str:
    return json.dumps(letter * (size - 2))


def step(offer: Offer, name: str, event: StepEvent = DONE, result: str | None = None) -> Result:
    return f.step(offer, name, event, result, reads_pages=True)


def record(offer: Offer, names: Iterable[object], result: str = "1") -> None:
    for batch in batched(names, 200, strict=False):
        items = [StepItem(f.held(offer), str(name), DONE, result, reads_pages=True) for name in batch]
        assert {answer.answer for answer in steps.record(items)} == {Answer.RECORDED}


def start(tenant: Tenant, offer: Offer, since: Offer | None = None) -> list[Result]:
    """Returns the answer to the start, and the pages that follow it."""
    ref = f.held(offer, steps_since=since and since.task.attempt_id)
    pages = attempts.move([StartItem(ref, f.starter(tenant, supports_steps=True, reads_pages=True))])
    while pages[-1].steps_cursor is not None:
        pages.append(step_reads.fetch(FetchItem(ref, pages[-1].steps_cursor)))
    return pages


def resume(tenant: Tenant, running: Offer | None, since: Offer | None = None) -> tuple[Offer, list[Result]]:
    if running is not None:
        f.wait(running, until=0)
    offer = f.claim_one(tenant, supports_steps=True)
    return offer, start(tenant, offer, since)


def names(pages: list[Result]) -> list[str]:
    return [step.name for page in pages for step in page.steps]


@pytest.fixture
def workflow(tenant: Tenant) -> Offer:
    return f.running(tenant, retry=f.SAFE_AT_ONCE)


@pytest.mark.smoke
def test_steps_that_exceed_a_frame_arrive_in_pages_and_in_order(tenant: Tenant, workflow: Offer):
    record(workflow, range(12), text_of(100 * KIB))
    record(workflow, ["largest"], text_of(512 * KIB))
    record(workflow, range(12, 1200))

    _, pages = resume(tenant, workflow)

    assert names(pages) == [*map(str, range(12)), "largest", *map(str, range(12, 1200))]
    assert pages[0].steps[0].result == text_of(100 * KIB)
    assert all(len(server_messages.answer("fetched", re=1, items=[page])) < FRAME_BYTES_MAX for page in pages[1:])


def test_a_batch_of_large_steps_can_exceed_a_packet_of_the_database(workflow: Offer):
    record(workflow, range(40), text_of(512 * KIB))

    assert Step.objects.count() == 40


def test_only_the_running_attempt_can_fetch_a_page(tenant: Tenant, workflow: Offer):
    record(workflow, ["secret"])
    offer, _ = resume(tenant, workflow)
    refs = [f.held(workflow), f.held(offer, namespace_id=f.make_tenant().namespace_id), f.held(offer)]

    answers = [step_reads.fetch(FetchItem(ref, "0.0")).answer for ref in refs]

    assert answers == [Answer.LOST, Answer.LOST, Answer.PAGE]


def test_a_worker_that_has_kept_the_steps_gets_only_the_changes(tenant: Tenant, workflow: Offer):
    step(workflow, "retried", BEGUN)
    step(workflow, "retried", UNDONE)
    record(workflow, ["old"])
    second, pages = resume(tenant, workflow)
    assert (names(pages), pages[0].has_only_changes) == (["old"], False)
    step(second, "retried", DONE, "2")
    f.signal(tenant, second, "go")
    step(second, "charge", BEGUN)
    f.lose(second)
    f.reconcile(tenant, second, Decision.CONTINUE, step="charge", result="7")

    _, (page,) = resume(tenant, None, since=second)

    assert page.has_only_changes
    assert [(one.number, one.name, one.result) for one in page.steps] == [
        (1, "retried", "2"),
        (3, "signal:go", "null"),
        (4, "charge", "7"),
    ]


def test_a_dropped_record_is_among_the_changes(tenant: Tenant, workflow: Offer, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(steps, "STEPS_MAX", 2)
    record(workflow, ["g"], json.dumps({"parent": "0" * 32, "children": "A" * 400}))
    record(workflow, ["g:ended"], "[]")
    second, _ = resume(tenant, workflow)
    record(second, ["own"])

    _, (page,) = resume(tenant, second, since=second)

    assert [(one.name, one.is_undone) for one in page.steps] == [("g:ended", True), ("own", False)]


def test_a_signal_after_the_start_is_left_to_the_next_attempt(tenant: Tenant, workflow: Offer):
    record(workflow, ["old"])
    second, _ = resume(tenant, workflow)
    f.signal(tenant, second, "late")

    assert names(start(tenant, second)) == ["old"]
    assert names(resume(tenant, second, since=second)[1]) == ["signal:late"]


def test_after_a_restore_that_has_lost_the_attempt_all_steps_are_sent(tenant: Tenant, workflow: Offer):
    record(workflow, ["old"])
    second, _ = resume(tenant, workflow)
    f.wait(second, until=0)
    Attempt.objects.filter(pk=second.task.attempt_id).update(attempt_id="f" * 32)  # It has run again since.

    _, pages = resume(tenant, None, since=second)

    assert (names(pages), pages[0].has_only_changes) == (["old"], False)


def test_a_replay_has_all_results_and_the_same_room(tenant: Tenant, workflow: Offer, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(steps, "STEPS_MAX", 251)
    record(workflow, range(250), text_of(5 * KIB))
    second, original = resume(tenant, workflow)
    f.finish(second, Report.FAILED, retryable=False)
    replays.replay(tenant.principal, f.id_of(workflow), key="again")

    replay, pages = resume(tenant, None, since=second)

    assert [page.steps for page in pages] == [page.steps for page in original]
    assert [step(replay, name).answer for name in "ab"] == [Answer.RECORDED, Answer.INVALID]


def test_a_step_and_a_resume_cost_the_same_in_a_long_workflow(tenant: Tenant, workflow: Offer):
    def costs(running: Offer, name: str) -> tuple[Offer, list[int]]:
        known, _ = resume(tenant, running)
        recording = work_of(lambda: [step(known, name, event) for event in (BEGUN, DONE)])
        signaling = work_of(lambda: f.signal(tenant, known, name))
        waiting = work_of(lambda: f.wait(known, name, until=0))
        offer = f.claim_one(tenant, supports_steps=True)
        return offer, [recording, signaling, waiting, work_of(lambda: start(tenant, offer, since=known))]

    for number in range(6):  # Only later waits check whether the task makes progress.
        record(workflow, [f"first {number}"])
        workflow, _ = resume(tenant, workflow)
    workflow, short = costs(workflow, "early")
    record(workflow, range(1500))
    _, long = costs(workflow, "late")

    for loaded, alone in zip(long, short, strict=True):
        assert_not_more(loaded, alone)


def test_even_awaited_signals_are_limited(tenant: Tenant, workflow: Offer, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("tasks_app.contract.limits.AWAITED_SIGNALS_MAX", 1)
    f.signal(tenant, workflow, "first")
    f.wait(workflow, "second")

    with pytest.raises(FailedPrecondition, match="accepts no more"):
        f.signal(tenant, workflow, "second")


def test_a_running_step_can_exceed_the_total_but_no_other_begins(workflow: Offer, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(steps, "STEP_RESULTS_BYTES_MAX", 1000)
    monkeypatch.setattr(steps, "STEP_OVERRUN_BYTES_MAX", 500)
    record(workflow, ["a"], text_of(999))

    assert step(workflow, "paid", BEGUN).answer is Answer.RECORDED
    assert step(workflow, "paid", DONE, text_of(502)).code == "STEP_LIMIT"
    assert step(workflow, "paid", DONE, text_of(501)).answer is Answer.RECORDED
    assert step(workflow, "next", BEGUN).code == "STEP_LIMIT"


def test_steps_of_an_earlier_release_count(tenant: Tenant, workflow: Offer, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(steps, "STEPS_MAX", 3)
    record(workflow, "ab")
    Step.objects.update(**dict.fromkeys(step_totals.COLUMNS))

    assert [step(workflow, name).answer for name in "cd"] == [Answer.RECORDED, Answer.INVALID]


def test_a_step_that_an_older_server_has_completed_is_not_forgotten(tenant: Tenant, workflow: Offer):
    step(workflow, "charge", BEGUN)
    Step.objects.update(state="DONE", result="1", size=1, done_at=f.now())  # It leaves the totals as they are.
    f.execute("UPDATE orbit_task SET steps = 2")

    f.signal(tenant, workflow, "go")

    assert f.row(workflow).steps == Steps.RECORDED


def test_a_task_that_is_too_long_for_an_older_worker_waits_for_a_newer_one(tenant: Tenant, workflow: Offer):
    record(workflow, "abc", text_of(200 * KIB))
    f.wait(workflow, until=0)

    (refused,) = f.start_knowing_steps(tenant, f.claim_one(tenant, supports_steps=True))

    task = f.row(workflow)
    assert (refused.answer, task.state, task.attempts) == (Answer.LIMITED, TaskState.READY, 1)
    assert task.error_code == "STEP_LIMIT" and "upgrade" in task.error
    assert f.claim_ids(tenant, supports_steps=True) == [], "it is not offered again at once"
    f.execute("UPDATE orbit_task SET visible_at = 1")
    sweep_due()
    offer, pages = resume(tenant, None)
    assert names(pages) == ["a", "b", "c"]
    f.finish(offer)
    assert (f.state(workflow), f.row(workflow).error) == (TaskState.SUCCEEDED, None)


@pytest.mark.parametrize("is_sensitive", [False, True])
def test_the_list_of_steps_has_pages(tenant: Tenant, is_sensitive: bool, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(step_reads, "STEP_LIST_BYTES_MAX", 2500)
    offer = f.running(tenant, sensitive=is_sensitive)
    record(offer, "abc", text_of(1000))

    first, after = step_reads.of_task(tenant.principal, f.id_of(offer))
    second, end = step_reads.of_task(tenant.principal, f.id_of(offer), after)

    assert ([one.name for one in first], [one.name for one in second], end) == (["a", "b"], ["c"], None)
    assert {one.result for one in first + second} == {"null" if is_sensitive else text_of(1000)}


def test_large_results_of_a_sensitive_task_are_erased(tenant: Tenant):
    offer = f.running(tenant, sensitive=True)
    record(offer, range(600), text_of(KIB))
    f.finish(offer)

    erase_due()

    assert set(Step.objects.values_list("result", "size")) == {("null", 0)}
