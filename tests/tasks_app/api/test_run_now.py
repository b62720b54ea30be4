"""Making delayed and retrying tasks due through the API."""

import pytest

from tasks_app.contract.retries import RetryPolicy
from tasks_app.domain.controls import run_now
from tasks_app.models import AuditEntry
from tasks_app.states import RetryMode, TaskState
from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import Caller

pytestmark = pytest.mark.each_engine
HOUR_MS = 3_600_000
PATH = "/v1/tasks:run-now"


def delayed(tenant):
    return f.submit(tenant, delay_ms=HOUR_MS)


def retrying(tenant):
    offer = f.running(tenant, retry=RetryPolicy(RetryMode.SAFE, 5, HOUR_MS, HOUR_MS, 1))
    f.finish(offer, f.Report.FAILED, retryable=True)
    return offer


def sleeping(tenant, **cause):
    offer = f.running(tenant)
    f.finish(offer, f.Report.WAITING, wait=f.Wait(f.now() + HOUR_MS * 1000), **cause)
    return offer


def retrying_like_celery(tenant):
    return sleeping(tenant, error_code="OSError")


def run(caller, task, **members):
    return caller.post(f"/v1/tasks/{f.id_of(task)}:run-now", {"revision": str(f.row(task).revision), **members})


def are_due(*tasks):
    return [f.row(task).available_at <= f.now() for task in tasks]


@pytest.mark.parametrize("make", [delayed, retrying, retrying_like_celery])
def test_the_task_starts_with_its_attempts_unchanged_and_one_audit_entry(tenant, caller, make):
    task = make(tenant)
    before = f.row(task)

    for _ in range(2):
        run(caller, task, reason="it is back").expect(200)
    f.sweep()

    assert (f.row(task).attempts, f.row(task).max_attempts) == (before.attempts, before.max_attempts)
    assert f.claim_ids(tenant) == [f.id_of(task)]
    assert AuditEntry.objects.get(action="task.run_now").reason == "it is back"


def test_a_pause_still_applies(tenant, caller):
    task = retrying(tenant)
    f.pause(tenant)
    run(caller, task).expect(200)
    f.sweep()
    assert f.state(task) is TaskState.READY and not f.claim_ids(tenant)


def test_other_waits_and_states_are_refused_with_the_reason(tenant, caller):
    f.wait(signaled := f.running(tenant), "approved")
    for task, reason in [
        (sleeping(tenant), "would only wait again"),
        (signaled, "would only wait again"),
        (sleeping(tenant, postponed=True), "rate limit"),
        (f.running(tenant), "this one is RUNNING"),
    ]:
        assert reason in run(caller, task).expect(409, "FAILED_PRECONDITION").error["message"]
    run(caller, retrying(tenant), revision="1").expect(409, "REVISION_CONFLICT")


def test_a_filter_selects_only_the_callers_retries_unless_it_asks_for_delays(tenant, caller):
    tasks = retrying_like_celery(tenant), retrying(tenant), delayed(tenant), sleeping(tenant), retrying(f.make_tenant())
    assert Caller.of(tenant, queue_ids=[f.make_queue(tenant)]).post(PATH, {}).data["matched"] == 0

    for count, body in enumerate([{"dry_run": True}, {"error_code": "OSError"}, {}, {"delayed": True}]):
        caller.post(PATH, body).expect(200)
        assert are_due(*tasks) == [number < count for number in range(5)]


def test_a_task_that_fails_again_is_not_run_twice(tenant, caller, monkeypatch):
    monkeypatch.setattr(run_now, "PAGE_TASKS_MAX", 1)
    first, second = retrying(tenant), retrying(tenant)
    page = caller.post(PATH, {}).data
    f.sweep()
    f.finish(f.run_one(tenant), f.Report.FAILED, retryable=True)

    assert caller.post(PATH, {"as_of": page["as_of"]}).data["made_due"] == 0
    assert caller.post(PATH, {"cursor": page["next_cursor"]}).data["next_cursor"] is None
    assert are_due(first, second) == [False, True]
