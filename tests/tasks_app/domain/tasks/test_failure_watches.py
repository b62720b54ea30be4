"""Which failures Orbit lists for `on_failure`, for whom, and for how long."""

import pytest

from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.tasks.controls import replays
from tasks_app.domain.tasks.ledger.failure_watches import confirm, watch
from tasks_app.domain.upkeep import retention
from tasks_app.domain.upkeep.erasure import erase_due
from tasks_app.domain.upkeep.retention.kind import US_PER_DAY
from tasks_app.models import Erasure, Failure, FailureWatch
from tasks_app.rules.debounce import Debounce
from tasks_app.rules.endings import Report
from tasks_app.states import TaskState
from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import Caller

pytestmark = pytest.mark.each_engine


def listed(tenant, principal=None):
    return watch(principal or tenant.principal, [f.request(tenant).handler])


def failed(tenant, **fields):
    return f.id_of(f.in_state(tenant, TaskState.FAILED, **fields))


def test_unsuccessful_ends_are_listed_from_the_watch_until_their_confirmation(tenant):
    failed(tenant)
    assert listed(tenant) == []
    ended = [f.id_of(f.in_state(tenant, TaskState(name))) for name in ("FAILED", "CANCELED", "EXPIRED")]
    f.in_state(tenant, TaskState.SUCCEEDED)
    f.in_state(tenant, TaskState.UNKNOWN)
    f.cancel(tenant, f.submit(tenant, handler="other"))
    f.step(workflow := f.running(tenant), "first")
    f.finish(workflow, Report.FAILED)
    for _ in range(2):
        f.submit(tenant, debounce=Debounce("k", 60_000, None))
    replays.replay(tenant.principal, ended[0], key="undone")
    replays.undo(tenant.principal, ended[0], actor=SYSTEM)
    assert listed(tenant) == [*ended, f.id_of(workflow)]

    confirm(tenant.principal, ended)

    assert [failure.pk for failure in Failure.objects.all()] == [f.id_of(workflow)]


def test_other_tenants_and_scopes_neither_see_nor_confirm_a_failure(tenant, strict_tenant):
    others = [strict_tenant.principal, f.make_credential(tenant, queue_ids=[f.make_queue(tenant)])]
    for principal in others:
        listed(tenant, principal)
    task_id = failed(tenant)

    for principal in others:
        assert listed(tenant, principal) == []
        confirm(principal, [task_id])

    assert listed(tenant) == [task_id]


def test_a_watch_lapses_unless_it_is_renewed(tenant):
    listed(tenant)
    FailureWatch.objects.update(expires_at=f.now())
    failed(tenant)

    assert listed(tenant) == []
    assert [failed(tenant)] == listed(tenant)


def test_sensitive_arguments_are_kept_until_the_confirmation(tenant):
    def is_erased():
        Erasure.objects.update(due_at=f.now())
        erase_due()
        return f.row(task_id).erased_at is not None

    listed(tenant)
    task_id = failed(tenant, sensitive=True)
    f.set_columns(task_id, dismissed_at=f.now())
    assert not is_erased()

    confirm(tenant.principal, [task_id])

    assert is_erased()


def test_a_failure_is_pruned_with_its_task(tenant, monkeypatch):
    listed(tenant)
    failed(tenant)
    later = f.now() + 100 * US_PER_DAY
    monkeypatch.setattr("tasks_app.domain.upkeep.retention.kind.database_now_us", lambda: later)

    for kind in retention.kinds():
        list(retention.run(kind))

    assert listed(tenant) == []


def test_a_worker_can_list_the_failures_behind_one_that_it_leaves_unconfirmed(tenant):
    listed(tenant)
    first, second = failed(tenant), failed(tenant)
    request = {"handlers": [f.request(tenant).handler], "after": first}

    answer = Caller.of(tenant).post("/v1/failures:watch", request).expect(200)

    assert answer.data["task_ids"] == [second]
    assert listed(tenant) == [first, second]
