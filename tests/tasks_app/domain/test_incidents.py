"""How UNKNOWN tasks are grouped into incidents."""

from dataclasses import replace

from tasks_app.contract.rulings import Report
from tasks_app.domain import unknown
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.unknown import Cause, open_incidents
from tasks_app.rules.attempt_items import StepEvent
from tests.tasks_app import factories as f
from tests.tasks_app.factories import Tenant


def groups(tenant: Tenant) -> list[tuple[Cause, int]]:
    return [(incident.cause, len(incident.tasks)) for incident in open_incidents([tenant.namespace_id])]


def test_losses_are_grouped_by_worker_session_and_other_causes_by_handler(tenant: Tenant, monkeypatch):
    monkeypatch.setattr(unknown, "READ_TASKS", 3)
    for worker in (tenant, replace(tenant, session_id="b" * 32)):
        f.lose(f.running(worker))
        f.step(in_step := f.running(worker), "charge", StepEvent.BEGUN)
        f.lose(in_step)
        f.finish(f.running(worker), Report.UNKNOWN, error_code=worker.session_id)
        f.pass_attempt_timeout(slow := f.running(worker, attempt_timeout_ms=60_000))
        f.lose(slow)
    assert groups(tenant) == [(Cause.WORKER_LOST, 2), (Cause.REPORTED, 2), (Cause.TIMEOUT, 2), (Cause.WORKER_LOST, 2)]
    assert groups(f.make_tenant()) == []


def test_the_last_attempt_gives_the_cause(tenant: Tenant):
    f.lose(task := f.running(tenant))
    f.reconcile(tenant, task, Decision.RETRY)
    assert groups(tenant) == []
    f.finish(f.run_one(tenant), Report.UNKNOWN, error_code="UNKNOWN")
    assert groups(tenant) == [(Cause.REPORTED, 1)]
