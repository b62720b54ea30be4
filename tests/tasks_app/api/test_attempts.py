"""Every error that a worker reported can be read through the API."""

import pytest

from tasks_app.contract.rulings import Report
from tasks_app.domain.core.attempts import history
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.rules.attempt_items import StepEvent
from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import Caller
from tests.tasks_app.factories import Tenant

DECLINED = {"error_code": "DECLINED", "error_message": "card declined", "error_details": '{"amount": 1.10}'}
SHOWN = {"code": "DECLINED", "message": "card declined", "details": {"amount": 1.1}}


def test_a_failure_in_an_open_step_is_the_cause_of_step_unknown(tenant: Tenant, caller: Caller):
    offer = f.running(tenant)
    f.step(offer, "charge", StepEvent.BEGUN)
    f.finish(offer, Report.FAILED, **DECLINED)
    answer = caller.get(f"/v1/tasks/{f.id_of(offer)}").expect(200)
    error = answer.data["task"]["error"]
    assert (error["code"], error["details"]["step"], error["cause"]) == ("STEP_UNKNOWN", "charge", SHOWN)
    assert b"1.10" in answer.body
    (summary,) = caller.items("/v1/tasks?state=UNKNOWN")
    assert summary["error"]["cause"] == {"code": "DECLINED", "message": "card declined"}
    f.reconcile(tenant, offer, Decision.FAILED)
    assert [one["error"] for one in caller.items(f"/v1/tasks/{f.id_of(offer)}/attempts")] == [SHOWN]


def test_the_error_of_an_attempt_that_timed_out_is_the_cause_of_attempt_timeout(tenant: Tenant, caller: Caller):
    offer = f.running(tenant, attempt_timeout_ms=60_000)
    f.pass_attempt_timeout(offer)
    f.finish(offer, Report.CANCELED, **DECLINED)
    error = caller.task(f.id_of(offer))["error"]
    assert (error["code"], error["cause"]) == ("ATTEMPT_TIMEOUT", SHOWN)


def test_errors_of_earlier_attempts_remain_and_large_ones_end_a_page(
    tenant: Tenant, caller: Caller, monkeypatch: pytest.MonkeyPatch
):
    first = f.running(tenant, retry=f.SAFE_AT_ONCE)
    f.finish(first, Report.FAILED, **DECLINED)
    f.lose(f.run_one(tenant))
    f.finish(f.run_one(tenant))
    path = f"/v1/tasks/{f.id_of(first)}/attempts"
    listed = [(one["attempt"], one["state"], one.get("error")) for one in caller.items(path)]
    assert listed == [(1, "FAILED", SHOWN), (2, "LOST", None), (3, "SUCCEEDED", None)]

    def pages() -> list[list[int]]:
        return [[one["attempt"] for one in page["items"]] for page in caller.pages(f"{path}?limit=2")]

    assert pages() == [[1, 2], [3]]
    monkeypatch.setattr(history, "PAGE_REPORTS_LENGTH_MAX", 10)
    assert pages() == [[1], [2, 3]]


def test_a_report_after_the_lease_expired_is_shown_with_its_attempt(tenant: Tenant, caller: Caller):
    failed, succeeded = f.running(tenant), f.running(tenant)
    f.lose(failed)
    f.lose(succeeded)
    f.finish(failed, Report.FAILED, **DECLINED)
    f.finish(succeeded, result='"R-77"')
    for offer, outcome, name, value in ((failed, "FAILED", "error", SHOWN), (succeeded, "SUCCEEDED", "result", "R-77")):
        (attempt,) = caller.items(f"/v1/tasks/{f.id_of(offer)}/attempts")
        late = attempt["late_report"]
        assert (attempt["state"], late["outcome"], late[name]) == ("LOST", outcome, value)
